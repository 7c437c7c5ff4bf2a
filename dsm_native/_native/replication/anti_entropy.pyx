# Rounds of anti-entropy on demand, their settings and their counters (replica/anti_entropy.h).
#
# A round runs in steps without the GIL. No lock is held between two steps, so signal handlers run
# there, and an interrupted round leaves nothing to clean up.
from cpython.exc cimport PyErr_CheckSignals
from dsm_native._native.core cimport (
    DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_OK, DSM_RETRY, dsm_call, dsm_os_monotonic_ns,
    dsm_os_pause, dsm_status, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error
from dsm_native._native.replication.group cimport dsm_group
from dsm_native._native.cluster.handle cimport handle_ready
from dsm_native._native.replication.replica_reader cimport ReplicaReader
from dsm_native._native.waiting cimport Call, TimedCall
from libcpp cimport bool as cbool


cdef extern from "replica/anti_entropy.h" nogil:
    const uint64_t DSM_INTERVAL_NEVER
    const uint64_t DSM_INTERVAL_DEFAULT_US
    enum:
        DSM_RECONCILE_DONE
    ctypedef struct dsm_reconcile_run:
        int phase
        unsigned target
        uint32_t links_cut
        uint64_t due_ns
    ctypedef struct dsm_reconcile_totals:
        uint64_t rounds
        uint64_t keys_compared
        uint64_t keys_repaired
        uint64_t bytes_copied
        uint64_t updates_dropped
    void dsm_reconcile_start_round(dsm_reconcile_run *run, cbool recompute) noexcept
    dsm_status dsm_reconcile_step(dsm_call *call, const dsm_group *group,
                                  dsm_reconcile_run *run) noexcept
    void dsm_reconcile_stop(dsm_reconcile_run *run) noexcept
    dsm_reconcile_totals dsm_reconcile_read_totals(const dsm_group *group) noexcept
    uint64_t dsm_reconcile_interval_us(const dsm_group *group) noexcept
    void dsm_reconcile_set_interval(const dsm_group *group, uint64_t interval_us) noexcept
    dsm_status dsm_reconcile_drop_updates(dsm_call *call, const dsm_group *group, unsigned replica,
                                          uint64_t count) noexcept


cdef extern from "replica/digest.h" nogil:
    dsm_status dsm_digest_audit_step(dsm_call *call, const dsm_group *group) noexcept


cdef enum:
    PAUSE_US = 200
    SLICE_NS = 5000000  # between two checks for signals


def run_round(ReplicaReader region not None, bint recompute, double limit):
    """Run one round, and return the number of replica pairs that a cut link separated.

    `limit` is how many seconds the round may run without progress.
    """
    cdef dsm_reconcile_run run
    cdef dsm_status status
    cdef uint64_t now_ns, slice_ns, progress_ns = dsm_os_monotonic_ns()
    cdef Call call = Call(region.handle, min(DSM_LOCK_SLICE_MS, limit * 1000))
    cdef uint32_t wait_ms = call.raw.wait_ms
    with nogil:
        dsm_digest_audit_step(&call.raw, &region.group)
    dsm_reconcile_start_round(&run, recompute)
    try:
        while True:
            with nogil:
                status = DSM_OK
                now_ns = dsm_os_monotonic_ns()
                slice_ns = now_ns + SLICE_NS
                while status == DSM_OK and run.phase != DSM_RECONCILE_DONE and now_ns < slice_ns:
                    status = dsm_reconcile_step(&call.raw, &region.group, &run)
                    now_ns = dsm_os_monotonic_ns()
                    if status == DSM_OK:
                        progress_ns = now_ns
                if status == DSM_RETRY:
                    dsm_os_pause(PAUSE_US)
            if run.phase == DSM_RECONCILE_DONE:
                return run.links_cut
            if status not in (DSM_OK, DSM_RETRY, DSM_LOCK_TIMEOUT):
                raise fault_error(status, &call.raw.fault, region.name, limit)
            if status != DSM_OK and (now_ns - progress_ns) * 1e-9 >= limit:
                raise region._behind_error(
                    "anti_entropy()", run.target, limit, "The keys repaired so far stay repaired",
                    call.raw.fault.process.pid if status == DSM_LOCK_TIMEOUT else 0)
            call.leave()
            PyErr_CheckSignals()
            call.enter(wait_ms)
    finally:
        dsm_reconcile_stop(&run)


def read_totals(ReplicaReader region not None):
    """Return the region's counters of anti-entropy as a dict."""
    handle_ready(region.handle)
    return dsm_reconcile_read_totals(&region.group)


def read_interval(ReplicaReader region not None):
    """Return the microseconds between background rounds, or None if there are no such rounds."""
    handle_ready(region.handle)
    cdef uint64_t interval_us = dsm_reconcile_interval_us(&region.group)
    return None if interval_us == DSM_INTERVAL_NEVER else interval_us


def set_interval(ReplicaReader region not None, interval_us):
    """Set what `read_interval` returns, unless it has been set."""
    handle_ready(region.handle)
    dsm_reconcile_set_interval(&region.group,
                               DSM_INTERVAL_NEVER if interval_us is None else <uint64_t>interval_us)


def drop_updates(ReplicaReader region not None, unsigned replica, uint64_t count):
    """Make a replica drop its next `count` remote updates."""
    cdef TimedCall timed_call = TimedCall(region.handle)
    cdef dsm_status status
    if replica >= region.group.replica_count:
        raise IndexError(replica)
    while True:
        with nogil:
            status = dsm_reconcile_drop_updates(&timed_call.raw, &region.group, replica, count)
        if timed_call.done(status, region.name):
            return


DEFAULT_INTERVAL_US = DSM_INTERVAL_DEFAULT_US
