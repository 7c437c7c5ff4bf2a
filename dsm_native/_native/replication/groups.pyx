# The shared state of replicated regions besides their replicas: settings, clock and emulated links.
from dsm_native._native.core cimport (
    DSM_OK, dsm_call, dsm_call_make, dsm_region_open, dsm_region_settings, dsm_space, dsm_status,
    uint8_t, uint16_t, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport raise_for
from dsm_native._native.replication.group cimport (
    DSM_FIRST_COPY, DSM_LINK_DELAY_US_MAX, DSM_GROUP_SIZE_MAX, dsm_clock_now, dsm_clock_reach,
    dsm_group, dsm_group_open, dsm_join_all, dsm_link, dsm_link_get, dsm_link_heal, dsm_link_set,
    dsm_links_clean,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.waiting cimport Call
from libc.string cimport memcpy, memset

from dsm_native.exceptions import UsageError

cdef extern from *:
    """
    #include "mem/space.h"
    static inline uint64_t dsm__clock(const dsm_space *space) {
      return dsm_load_acquire_u64(&dsm_space_control(space)->clock);
    }
    """
    uint64_t dsm__clock(const dsm_space *space) noexcept nogil


def open_group(Handle handle, str name, uint32_t replicas, bint allow_pickle, int level, nodes,
               int conflict, str chooser, int protocol=0, uint8_t learners=0):
    """Open or create a region. A replicated one gets a replica at each of the given nodes.

    Returns:
        The actual settings, as (index, replication factor, allow_pickle, level, number of replicas,
        learners, resolver name, protocol).
    """
    cdef Call call = Call(handle)
    cdef dsm_region_settings settings, actual
    cdef uint32_t region = 0
    cdef dsm_status status
    encoded, chosen = name.encode(), chooser.encode()
    cdef const char *text = encoded
    cdef uint32_t length = <uint32_t>len(encoded)
    if len(chosen) > sizeof(settings.chooser):
        raise UsageError(
            f"cannot use {chooser!r}: the name exceeds {sizeof(settings.chooser)} bytes; use a "
            "shorter module or function name"
        )
    memset(&settings, 0, sizeof(settings))
    settings.first = handle.region_numbers().get(name, len(handle.regions))
    settings.replicas = replicas
    settings.allow_pickle = allow_pickle
    settings.level = <uint8_t>level
    settings.conflict = <uint8_t>conflict
    settings.protocol = <uint8_t>protocol
    settings.learners = learners
    settings.replica_count = <uint8_t>len(nodes)
    for i, node in enumerate(nodes):
        settings.replica_nodes[i] = <uint8_t>node
    settings.chooser_bytes = <uint8_t>len(chosen)
    memcpy(settings.chooser, <const char *>chosen, len(chosen))
    with nogil:
        status = dsm_region_open(&call.raw, text, length, &settings, False, &region, &actual)
    call.check(status, name)
    return (region, actual.replicas, bool(actual.allow_pickle), actual.level, actual.replica_count,
            actual.learners, actual.chooser[:actual.chooser_bytes].decode(), actual.protocol)


def remake_copies(Handle handle, uint32_t region, uint64_t clock):
    """Require each replica of a region to resynchronize from all others before its next use.

    All later timestamps are greater than `clock`.
    """
    cdef Call call = Call(handle)
    cdef dsm_group group
    cdef dsm_status status
    dsm_clock_reach(handle.space, clock)
    with nogil:
        status = dsm_group_open(&call.raw, <uint16_t>region, &group)
        if status == DSM_OK:
            status = dsm_join_all(&call.raw, &group)
    call.check(status, "the replicas of a region")


def clock_now(Handle handle):
    """Return a timestamp that is greater than that of every completed write."""
    handle_ready(handle)
    return dsm_clock_now(handle.space)


def any_stamps(Handle handle):
    """Return whether any replicated region was ever written. Until then, sessions are empty."""
    handle_ready(handle)
    return dsm__clock(handle.space) != 0


def link_of(Handle handle, unsigned sender, unsigned receiver):
    """Return (delay, jitter, KiB per second, loss, repeat, cut) of the link between two nodes.

    Times are in microseconds, and probabilities in thousandths.
    """
    handle_ready(handle)
    if dsm_links_clean(handle.space):
        return (0, 0, 0, 0, 0, False)
    cdef dsm_link link = dsm_link_get(handle.space, sender, receiver)
    return (link.delay_us, link.jitter_us, link.kib_per_s, link.loss, link.repeat, link.cut)


def set_link(Handle handle, unsigned sender, unsigned receiver, settings):
    """Set the values that `link_of` returns."""
    cdef dsm_link link
    link.delay_us, link.jitter_us, link.kib_per_s, link.loss, link.repeat, link.cut = settings
    handle_ready(handle)
    cdef dsm_call call = dsm_call_make(handle.space, 0)
    raise_for(dsm_link_set(&call, sender, receiver, &link), &call, "links")


def heal_links(Handle handle):
    """Reset all links. Updates that they held back are delivered."""
    handle_ready(handle)
    dsm_link_heal(handle.space)


DELAY_US_MAX = DSM_LINK_DELAY_US_MAX
GROUP_SIZE_MAX = DSM_GROUP_SIZE_MAX
FIRST_COPY = DSM_FIRST_COPY
