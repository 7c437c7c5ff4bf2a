# Pacing: a pool delays results that pile up, as the standard pool's pipe does.
#
# A delayed result stays in its worker's ring, and that worker soon waits. Every delay ends, so a
# program that reads nothing still finishes. Two rules apply beyond `UNPACED_BYTES`:
#
#   1  A result that raises the peak of the backlog leaves a debt of time, which pauses repay.
#   2  While the program reads results long after their arrival, the backlog does not grow.
#
# The backlog is the sum of the claims, which end when the program reads or drops their results.
# A callback can store a result beyond its claim, and any future may have a callback. For those
# results, the growth of the process also counts as backlog.
#
# Any thread may release a claim. All other calls are in the critical section of the queue. They
# take no lock, which could suspend that section, and they run no Python code.

cdef enum:
    UNPACED_BYTES = 32 << 20
    SMALL_RESULT_BYTES = 1024  # a future takes more memory than such a result
    SMALL_FACTOR = 16  # a result does not wait because of one that is this many times larger
    RESULT_OVERHEAD_BYTES = 200  # of the objects that hold a result
    OBJECT_FACTOR = 6  # small objects take about this multiple of their encoded size
    SAMPLE_BYTES = 1 << 20  # of results, between two measurements of the process
    WATCH_FACTOR = 8  # the bytes that are paced after each byte of unclaimed growth
    PIPE_NS_PER_BYTE = 5  # a slow pipe
    PIPE_NS_PER_RESULT = 30_000
    GROWTH_NS_PER_KB = 1500  # about half the time of a usual pipe
    SEARCH_NS_PER_JOB = 4000  # between two searches of the unsent jobs for a waiting thread
    CREDIT_NS = 12_000_000  # for the results that arrive before a woken thread waits again
    LOOP_NS = 250_000_000  # the most that a hold is extended for a loop over an iterator
    PAUSE_NS = 1_000_000
    BUSY_PAUSE_NS = 200_000  # a pipe moves only 64 KiB each time that its reader gets the GIL

cdef enum:
    PACE_NONE, PACE_LARGE, PACE_ALL  # which of a job's results are counted and can be delayed


cdef inline int64_t estimate_pipe_ns(int64_t size) noexcept:
    return PIPE_NS_PER_RESULT + size * PIPE_NS_PER_BYTE


cdef uint64_t estimate_memory(object message, object value, uint64_t size) except? 0:
    if type(value) is not bytes and type(value) is not str:
        size += (OBJECT_FACTOR - 1) * len(stream_of(message))
    return size + RESULT_OVERHEAD_BYTES


@cython.final
@cython.internal
@cython.no_gc
@cython.freelist(8)
cdef class Claim:
    """Counts one result as unread for as long as this object exists."""

    cdef Pacer pacer
    cdef int64_t size, position
    cdef int64_t hold_ns  # for which rule 2 applies after a late read

    def __dealloc__(self):
        cdef int64_t now, start
        with cython.critical_section(self.pacer):
            self.pacer.released += self.size
            if self.pacer.added - self.position >= UNPACED_BYTES // 2:
                now = dsm_os_monotonic_ns()  # the times of a burst of reads add up only briefly
                start = min(max(self.pacer.reading_ns, now), now + 20 * PAUSE_NS)
                self.pacer.reading_ns = start + self.hold_ns


@cython.final
@cython.internal
cdef class Pacer:
    """Decides when results are due, until their pool has no jobs left."""

    cdef int64_t added, released  # the estimated memory of all claims, and of those that have ended
    cdef int64_t claimed_peak, peak  # of the backlog, without and with the growth of the process
    cdef int64_t recent_size      # of the last large result, less that of the results since
    cdef int64_t debt_ns, repaid_ns  # by rule 1, and the time of the last repayment
    cdef int64_t reading_ns       # rule 2 applies until this time
    cdef int64_t least_resident, unsampled, watched  # bytes, for `charge_process`
    cdef bint has_reuse           # the program frees some of the results that callbacks get

    cdef bint is_due(self, Job job, int64_t size, bint is_needed) noexcept:
        # `is_needed` says that a thread waits for a later job, or for all jobs.
        cdef int64_t unread = self.added - self.released
        if (job.unclaimed_size + size) * SMALL_FACTOR <= self.recent_size:  # a map is one result
            return True
        if unread < UNPACED_BYTES or unread + job.unclaimed + size // 2 < self.claimed_peak:
            if not job.may_pass_on:
                return True
        elif <int64_t>dsm_os_monotonic_ns() < self.reading_ns:
            return False
        return self.debt_ns < PAUSE_NS or (is_needed and self.cancel_debt())

    cdef bint cancel_debt(self) noexcept:
        # For a waiting thread, unless another one may be too slow for the results that it gets.
        if self.has_reuse or self.debt_ns < PAUSE_NS:
            return False
        self.debt_ns = -CREDIT_NS
        return True

    cdef Claim add(self, int64_t size, int64_t memory, bint is_for_iterator, uint32_t workers):
        # If only an iterator needs the results, a slow pace costs no time. Two for each worker may
        # merely have overtaken the one that it needs next.
        cdef Claim claim = Claim.__new__(Claim)
        cdef int64_t unread = self.added - self.released
        cdef bint is_slow = is_for_iterator and unread >= 2 * workers * memory
        self.claimed_peak = max(self.claimed_peak, unread + memory)
        self.recent_size = max(size, self.recent_size - memory)
        if self.raise_peak(unread + memory) > memory // 2 and unread:
            self.charge(estimate_pipe_ns(size) if is_slow else size * GROWTH_NS_PER_KB // 1000)
            self.unsampled = -size  # so that `charge_process` skips this result
        self.added += memory
        claim.pacer, claim.size, claim.position = self, memory, self.added
        claim.hold_ns = estimate_pipe_ns(memory)
        if is_for_iterator:
            claim.hold_ns += min(3 * claim.hold_ns, <int64_t>LOOP_NS)
        return claim

    cdef int64_t raise_peak(self, int64_t backlog) noexcept:
        # Returns the part of the rise that is beyond the allowance.
        cdef int64_t rise = backlog - max(self.peak, <int64_t>UNPACED_BYTES)
        self.peak = max(self.peak, backlog)
        return max(rise, 0)

    cdef void charge_process(self, int64_t size) noexcept:
        # If only some results add to the process, the program may be freeing them too slowly.
        # The others then cost twice as much, which is about the time of a pipe.
        self.unsampled += size
        if self.unsampled < SAMPLE_BYTES:
            return
        cdef int64_t resident = dsm_os_heap_resident_bytes()
        if not resident:
            return
        self.least_resident = min(self.least_resident or resident, resident)
        cdef int64_t grown = min(self.raise_peak(resident - self.least_resident), self.unsampled)
        cdef int64_t reused = min(self.unsampled - grown, self.watched, self.released)
        if grown > size * 3 // 4:
            self.watched += WATCH_FACTOR * grown
        self.watched, self.unsampled = min(self.watched - reused, WATCH_FACTOR * self.unsampled), 0
        self.has_reuse |= reused > grown
        self.charge((grown + 2 * reused) * GROWTH_NS_PER_KB // 1000)

    cdef void charge(self, int64_t cost_ns) noexcept:
        if cost_ns and not self.repaid_ns:
            self.repaid_ns = dsm_os_monotonic_ns()
        self.debt_ns += cost_ns

    cdef void repay(self, int64_t woken_ns) noexcept:
        # Ends a pause. All time since the last one counts, unless another thread holds the GIL.
        cdef int64_t now = dsm_os_monotonic_ns()
        cdef bint is_busy = HAS_GIL and now - woken_ns > 4 * PAUSE_NS
        self.debt_ns = max(self.debt_ns - (BUSY_PAUSE_NS if is_busy else now - self.repaid_ns), 0)
        self.repaid_ns = now
