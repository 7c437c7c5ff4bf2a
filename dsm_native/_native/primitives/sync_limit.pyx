# Reads and changes the limit of a named object (csrc/sync/sync_limit.h).
from dsm_native._native.core cimport dsm_call, dsm_call_make, dsm_status, uint64_t
from dsm_native._native.faults cimport raise_for
from dsm_native._native.cluster.handle cimport handle_ready
from dsm_native._native.primitives.sync cimport SyncCore, dsm_sync
from dsm_native._native.waiting cimport TimedCall


cdef extern from "sync/sync_limit.h" nogil:
    dsm_status dsm_sync_limit(dsm_call *call, const dsm_sync *sync, uint64_t *limit) noexcept
    dsm_status dsm_sync_limit_set(dsm_call *call, const dsm_sync *sync, uint64_t limit,
                                  uint64_t *previous) noexcept


def read_limit(SyncCore core):
    """Return a semaphore's limit, a queue's maxsize or a channel's history."""
    cdef uint64_t limit = 0
    handle_ready(core.handle)
    cdef dsm_call call = dsm_call_make(core.handle.space, 0)
    raise_for(dsm_sync_limit(&call, &core.sync, &limit), &call, core.name)
    return limit


def set_limit(SyncCore core, uint64_t limit):
    """Replace the number that `read_limit` returns, and return the previous one."""
    cdef uint64_t previous = read_limit(core)
    cdef dsm_status status
    if previous == limit:
        return previous
    cdef TimedCall call = TimedCall(core.handle)
    while True:
        with nogil:
            status = dsm_sync_limit_set(&call.raw, &core.sync, limit, &previous)
        if call.done(status, core.name):
            return previous
