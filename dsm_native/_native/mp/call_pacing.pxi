# Pacing: above an allowance of unread bytes, results arrive at the speed of a pipe.
#
# A delayed result stays in its worker's ring, and that worker soon waits. Each pause of the
# receiver earns credit, so every delay ends, and a program that reads nothing still finishes.
#
# An iterator reports its reads, and has a small allowance. So has a program that is seen to drop
# its futures late. Other futures and callbacks may retain their results on purpose. They get a
# share of the memory budget, by which the process may grow.
#
# Any thread may release a claim. A pacer is called in the critical section of the queue. It takes
# no lock, which could suspend that section, and it runs no Python code.
from posix.resource cimport RUSAGE_SELF, getrusage, rusage


cdef extern from "os/os_budget.h" nogil:
    ctypedef struct dsm_os_budget:
        uint64_t machine, limit, high
    dsm_os_budget dsm_os_budget_read() noexcept

cdef enum:
    ALLOWANCE_BYTES = 32 << 20
    BUDGET_SHARE = 8
    READING_BYTES = 128 << 20  # of results after a late read, for which its reader counts as active
    UNMEASURED_BYTES = 8 << 20  # of results, before the budget and the process are measured
    SMALL_RESULT_BYTES = 1024  # a future takes more memory than such a result
    SMALL_FACTOR = 16  # a result does not wait because of one that is this many times larger
    RESULT_OVERHEAD_BYTES = 200  # of the objects that hold a result
    SLOW_NS_PER_BYTE = 5  # for a reader with a backlog, which loses no time by this
    FAST_NS_PER_BYTE = 1
    PIPE_NS_PER_RESULT = 30_000
    PAUSE_US = 500
    BUSY_NS = 4_000_000  # a longer wait for the GIL shows that another thread computes
    BUSY_CREDIT_NS = 200_000  # a pipe moves only 64 KiB each time that its reader gets the GIL

cdef enum:
    PACE_NONE, PACE_LARGE, PACE_ALL  # which of a job's results are counted and can be delayed


cdef int64_t measure_peak_memory() noexcept:
    cdef rusage usage
    return <int64_t>usage.ru_maxrss << 10 if getrusage(RUSAGE_SELF, &usage) == 0 else 0


@cython.final
@cython.internal
@cython.no_gc
@cython.freelist(8)
cdef class Claim:
    """Counts results as unread for as long as this object exists."""

    cdef Pacer pacer
    cdef int64_t size
    cdef int64_t position  # the pacer's total after these results

    def __dealloc__(self):
        with cython.critical_section(self.pacer):
            self.pacer.released += self.size
            if self.pacer.added - self.position >= ALLOWANCE_BYTES // 2:
                self.pacer.read_late_at = self.pacer.added


@cython.final
@cython.internal
cdef class Pacer:
    """Decides when results are due, until their pool has no jobs left."""

    cdef int64_t added, released  # the bytes of all claims, and of those that have ended
    cdef int64_t share            # of the memory budget, or 0 before it is measured
    cdef int64_t ceiling          # the size of the process that has used up this share
    cdef int64_t credit_ns, credited_ns  # earned by pauses, and the end of the last pause
    cdef int64_t read_late_at     # `added` when a claim last ended long after its start, or 0

    cdef bint is_due(self, Job job, int64_t size, bint is_needed) noexcept:
        # Charges a result that is due. With `is_needed`, a thread waits for a later job.
        cdef bint is_read = self.read_late_at and self.added - self.read_late_at < READING_BYTES
        cdef bint is_slow = (job.is_iterated or is_read) and not is_needed
        cdef int64_t cost = size * (SLOW_NS_PER_BYTE if is_slow else FAST_NS_PER_BYTE)
        if not self.exceeds_allowance(job):
            return True
        if self.credit_ns < cost + PIPE_NS_PER_RESULT:
            return False
        self.credit_ns -= cost + PIPE_NS_PER_RESULT
        return True

    cdef bint exceeds_allowance(self, Job job) noexcept:
        cdef dsm_os_budget budget
        cdef bint has_backlog = self.added - self.released >= ALLOWANCE_BYTES
        if job.is_iterated or (has_backlog and self.read_late_at):
            return has_backlog
        if not self.share and self.added >= UNMEASURED_BYTES:
            budget = dsm_os_budget_read()
            self.share = min(budget.machine, budget.limit, budget.high) // BUDGET_SHARE
            self.ceiling = measure_peak_memory() + self.share - self.added
        return 0 < self.share < self.added and measure_peak_memory() > self.ceiling

    cdef Claim add(self, Claim claim, int64_t size):
        # Adds a result to the claim, or to a new one if that is None.
        if claim is None:
            claim = Claim.__new__(Claim)
            claim.pacer = self
        self.added += size + RESULT_OVERHEAD_BYTES
        claim.size += size + RESULT_OVERHEAD_BYTES
        claim.position = self.added
        return claim

    cdef void earn(self, int64_t start_ns, int64_t woken_ns) noexcept:
        # Ends a pause. Two threads that pause together earn its time once.
        cdef int64_t now = dsm_os_monotonic_ns()
        cdef bint is_busy = HAS_GIL and now - woken_ns > BUSY_NS
        self.credit_ns += BUSY_CREDIT_NS if is_busy else now - max(start_ns, self.credited_ns)
        self.credited_ns = now
