# The memory budget of this process (csrc/os/os_budget.h), and a cluster's part of it.
cimport cython
from dsm_native._native.core cimport dsm_call, dsm_space, uint64_t
from dsm_native._native.cluster.handle cimport Handle
from dsm_native._native.waiting cimport Call
from libc.stdint cimport UINT64_MAX
from libcpp cimport bool as cbool


cdef extern from "os/os_budget.h" nogil:
    ctypedef struct dsm_os_budget:
        uint64_t machine, limit, high, ceiling, available, shared, capacity, below_high, excess
        uint64_t free, high_free
    dsm_os_budget dsm_os_budget_read() noexcept
    void dsm_os_budget_lend_margin(cbool is_lent) noexcept


cdef extern from "cache/survey.h" nogil:
    ctypedef struct dsm_survey:
        uint64_t evictable "bytes"
        uint64_t free
    cbool dsm_survey_arenas(dsm_space *space, dsm_survey *out) noexcept
    void dsm_survey_caches(dsm_space *space, dsm_survey *out) noexcept
    void dsm_survey_caches_exactly(dsm_space *space, dsm_survey *out) noexcept


cdef extern from "cache/headroom.h" nogil:
    cbool dsm_cache_relieve_group(dsm_call *call, uint64_t size, uint64_t charged,
                                  uint64_t high_free) noexcept
    void dsm_cache_release_dispensable(dsm_call *call, uint64_t size, uint64_t charged) noexcept


cdef extern from "mem/backing.h" nogil:
    cbool dsm_backing_release_deferred(dsm_call *call) noexcept
    uint64_t dsm_backing_reclaim(dsm_call *call, uint64_t size, int held) noexcept


cdef extern from * nogil:
    """
    #include "checkpoint/snapshot_point.h"

    static uint64_t dsm__snapshot_bytes(const dsm_space *space) {
      return dsm_load_relaxed_u64(&dsm_space_snapshot(space)->backed_bytes);
    }
    """
    uint64_t dsm__snapshot_bytes(const dsm_space *space) noexcept


UNLIMITED = UINT64_MAX


@cython.final
@cython.auto_pickle(False)
cdef class Budget:
    """The fields of `dsm_os_budget` at the time of the object's creation."""

    cdef readonly uint64_t machine, limit, high, ceiling, free
    cdef readonly uint64_t available, shared, capacity, below_high, excess
    cdef uint64_t high_free

    def __cinit__(self):
        cdef dsm_os_budget raw = dsm_os_budget_read()
        self.machine, self.limit, self.high = raw.machine, raw.limit, raw.high
        self.ceiling, self.available, self.shared = raw.ceiling, raw.available, raw.shared
        self.capacity, self.below_high, self.excess = raw.capacity, raw.below_high, raw.excess
        self.free, self.high_free = raw.free, raw.high_free


def lend_margin(bint is_lent):
    """Set whether the calling thread may allocate half of the margin."""
    dsm_os_budget_lend_margin(is_lent)


def measure_dispensable(Handle handle not None, bint is_exact):
    """Return the bytes of a cluster's free pages, evictable entries and running snapshot."""
    cdef Call call = Call(handle)
    cdef dsm_survey survey
    if not dsm_survey_arenas(call.raw.space, &survey):
        return 0
    if is_exact:
        with nogil:
            dsm_survey_caches_exactly(call.raw.space, &survey)
    else:
        dsm_survey_caches(call.raw.space, &survey)
    return survey.free + survey.evictable + dsm__snapshot_bytes(call.raw.space)


def relieve_group(Handle handle not None, Budget budget not None):
    """Evict cache entries for the budget's excess. Return whether there were enough of them."""
    cdef Call call = Call(handle)
    cdef bint suffices
    with nogil:
        suffices = dsm_cache_relieve_group(
            &call.raw, budget.excess, budget.shared, budget.high_free)
    return suffices


def release_free_pages(Handle handle not None, uint64_t size):
    """Return about `size` bytes of free pages to the kernel, and give the bytes released."""
    cdef Call call = Call(handle)
    with nogil:
        dsm_backing_release_deferred(&call.raw)
        size = dsm_backing_reclaim(&call.raw, size, -1)
    return size


def release_dispensable(Handle handle not None, Budget budget not None, uint64_t size):
    """Return up to `size` bytes of free pages and cache entries to the kernel."""
    cdef Call call = Call(handle)
    with nogil:
        dsm_cache_release_dispensable(&call.raw, size, budget.shared)
