# Measures a cluster's objects (csrc/object/census.h) and lists its channels. Neither takes a lock
# or opens an object, so neither extends a channel's lifetime.
from cpython.mem cimport PyMem_Calloc, PyMem_Free
from dsm_native._native.core cimport DSM_OK, dsm_call, dsm_space, dsm_status, uint32_t, uint64_t
from dsm_native._native.cluster.handle cimport Handle
from dsm_native._native.primitives.sync cimport dsm_sync, dsm_sync_at, dsm_sync_count
from dsm_native._native.waiting cimport Call

from dsm_native._native.primitives.sync import KINDS


cdef extern from "object/census.h" nogil:
    ctypedef struct dsm_census:
        uint64_t *region_bytes
        uint64_t *record_bytes
        uint32_t regions
        uint32_t records
        const unsigned char *itemized
    void dsm_census_take(dsm_call *call, dsm_census *census) noexcept

cdef extern from "channel/channel.h" nogil:
    enum:
        DSM_SYNC_CHANNEL
    ctypedef struct dsm_channel_span:
        uint64_t oldest
        uint64_t last
    dsm_status dsm_channel_read_span(dsm_call *call, const dsm_sync *sync,
                                     dsm_channel_span *out) noexcept
    dsm_status dsm_channel_ttl(dsm_call *call, const dsm_sync *sync, uint64_t *ttl_ms) noexcept

cdef extern from "sync/sync_block.h" nogil:
    uint64_t dsm_sync_blocks_measure(const dsm_space *space, uint64_t *sizes,
                                     uint32_t records) noexcept

cdef extern from "sync/sync_names.h" nogil:
    bint dsm_sync_is_deleted(const dsm_space *space, uint32_t index) noexcept

cdef extern from "sync/sync_limit.h" nogil:
    dsm_status dsm_sync_limit(dsm_call *call, const dsm_sync *sync, uint64_t *limit) noexcept


def measure_objects(Handle handle, str channels, str queues):
    """Return the bytes by region name, by record of a channel or queue, and of all queue blocks.

    `channels` and `queues` start the names of the regions that hold messages and large items.
    """
    cdef uint64_t blocks
    cdef dsm_census census
    cdef uint32_t index
    numbers = handle.region_numbers().copy()
    cdef Call call = Call(handle, 0)
    call.check(dsm_sync_count(&call.raw, &census.records), handle.name)
    census.regions = max(numbers.values(), default=0) + 1
    cdef bytearray itemized = bytearray(census.regions)
    for name, index in numbers.items():
        itemized[index] = name.startswith((channels, queues))
    census.itemized = itemized
    census.region_bytes = <uint64_t *>PyMem_Calloc(census.regions + census.records, 8)
    if census.region_bytes == NULL:
        raise MemoryError()
    census.record_bytes = census.region_bytes + census.regions
    try:
        with nogil:
            dsm_census_take(&call.raw, &census)
            blocks = dsm_sync_blocks_measure(call.raw.space, census.record_bytes, census.records)
        return ({name: census.region_bytes[index] for name, index in numbers.items()},
                {index: census.record_bytes[index] for index in range(census.records)
                 if census.record_bytes[index]}, blocks)
    finally:
        PyMem_Free(census.region_bytes)


def list_records(Handle handle):
    """Return (index, kind, name, state) for each named object, except for internal or corrupt ones.

    A channel's state is (retained messages, sent messages, history, ttl in ms). Others have None.
    """
    cdef Call call = Call(handle, 0)
    cdef dsm_sync sync
    cdef dsm_channel_span span
    cdef uint64_t history = 0, ttl_ms = 0
    cdef uint32_t count = 0, index
    found = []
    call.check(dsm_sync_count(&call.raw, &count), handle.name)
    for index in range(count):
        if dsm_sync_at(&call.raw, index, &sync) != DSM_OK or sync.record.name[0] == 0:
            continue
        kind, state = KINDS[sync.kind], None
        if sync.kind == DSM_SYNC_CHANNEL:
            if (dsm_channel_read_span(&call.raw, &sync, &span) != DSM_OK
                    or dsm_sync_limit(&call.raw, &sync, &history) != DSM_OK
                    or dsm_channel_ttl(&call.raw, &sync, &ttl_ms) != DSM_OK):
                continue
            state = span.last + 1 - min(span.oldest, span.last + 1), span.last, history, ttl_ms
        if kind != "seat" and not dsm_sync_is_deleted(call.raw.space, index):
            name = sync.record.name[:sync.record.name_bytes].decode(errors="replace")
            found.append((index, kind, name, state))
    return found
