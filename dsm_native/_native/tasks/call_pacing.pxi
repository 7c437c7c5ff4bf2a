# Pacing: a pool delays results that pile up, as the standard pool's pipe does.
#
# A delayed result stays in its worker's ring, and that worker soon waits. Every delay ends, so a
# program that reads nothing still finishes. Two rules apply beyond `UNPACED_BYTES`:
#
#   1  A result that raises the peak of the backlog leaves a debt of time, which pauses repay.
#   2  While the program reads results long after their arrival, the backlog does not grow.
#
# The backlog is the sum of the claims, which end when the program reads or drops their results.
# A callback or a waiting thread can pass a result on, so that result counts until it is freed.
# The size of the process cannot show this. It grows alike for slow readers and for retained copies.
#
# Any thread may release a claim. A pacer is called in the critical section of the queue. It takes
# no lock, which could suspend that section, and it runs no Python code.

cdef extern from "Python.h":
    Py_ssize_t count_references "Py_REFCNT"(PyObject *)
    ctypedef struct Traversable "PyTypeObject":
        int (*tp_traverse)(PyObject *, int (*)(PyObject *, void *) noexcept, void *) noexcept
    Traversable *get_type "Py_TYPE"(PyObject *)
    bint PyObject_IS_GC(PyObject *)
    bint PyUnicode_IS_ASCII(PyObject *)
    int PyUnicode_KIND(PyObject *)

cdef enum:
    UNPACED_BYTES = 32 << 20
    SMALL_RESULT_BYTES = 1024  # a future takes more memory than such a result
    SMALL_FACTOR = 16  # a result does not wait because of one that is this many times larger
    RESULT_OVERHEAD_BYTES = 200  # of the objects that hold a result
    OBJECT_FACTOR = 6  # small objects take about this multiple of their encoded size
    SHORT_TEXT_BYTES = 64  # a string counts as a small object up to this length
    PROBES = 8  # the levels of a result, and the items of each, among which a witness is chosen
    PIPE_NS_PER_BYTE = 5  # a slow pipe
    PIPE_NS_PER_RESULT = 30_000
    GROWTH_NS_PER_KB = 1500  # about half the time of a usual pipe
    SEARCH_NS_PER_JOB = 4000  # between two searches of the unsent jobs for a waiting thread
    SWEEP_NS_PER_RESULT = 200  # between two checks of all witnesses
    CREDIT_NS = 12_000_000  # for the results that arrive before a woken thread waits again
    LOOP_NS = 250_000_000  # the most that a hold is extended for a loop, whose next wait ends it
    PAUSE_NS = 1_000_000
    BUSY_PAUSE_NS = 200_000  # a pipe moves only 64 KiB each time that its reader gets the GIL

cdef enum:
    PACE_NONE, PACE_LARGE, PACE_ALL  # which of a job's results are counted and can be delayed


cdef inline int64_t estimate_pipe_ns(int64_t size) noexcept:
    return PIPE_NS_PER_RESULT + size * PIPE_NS_PER_BYTE


cdef struct TextCount:
    int64_t size  # of the long strings in a stream, which take no more memory when decoded
    int64_t visits_left
    int depth
    bint includes_bytes  # no bytes object was passed outside the stream


cdef int count_text(PyObject *item, void *argument) noexcept:
    # Visits only the objects that belong to the result alone, which no other thread can reach.
    cdef TextCount *count = <TextCount *>argument
    cdef int64_t length = 0
    count.visits_left -= 1
    if count_references(item) == 1:
        if type(<object>item) is str:
            length = len(<str>item) * (1 if PyUnicode_IS_ASCII(item) else PyUnicode_KIND(item) + 1)
        elif type(<object>item) is bytes or type(<object>item) is bytearray:
            length = len(<object>item) * count.includes_bytes
        elif count.depth < PROBES and PyObject_IS_GC(item):
            count.depth += 1
            get_type(item).tp_traverse(item, count_text, count)
            count.depth -= 1
    count.size += max(length - SHORT_TEXT_BYTES, 0)
    return count.visits_left <= 0


cdef uint64_t estimate_memory(object message, object value, uint64_t size) except? 0:
    cdef int64_t length
    cdef TextCount text
    if type(value) is not bytes and type(value) is not str:
        length = len(stream_of(message))
        # A result with more objects than these visits consists mainly of small ones.
        text = TextCount(0, length // SHORT_TEXT_BYTES, 0, type(message) is bytes)
        count_text(<PyObject *>value, &text)
        size += (OBJECT_FACTOR - 1) * max(length - text.size, 0)
    return size + RESULT_OVERHEAD_BYTES


cdef Py_ssize_t count_items(object value) except -1:
    return len(value) if type(value) in (list, tuple, dict, str, bytes) else 0


cdef object choose_witness(object message, object value):
    # Returns a buffer, a leaf or a weak reference, so that the rest of the result is freed on time.
    if type(message) is list:
        buffer = max(message, key=len)
        if count_references(<PyObject *>buffer) > 2:  # the value has adopted it
            return buffer
    for _ in range(PROBES):
        if type(value) is list or type(value) is dict:
            items = reversed(value if type(value) is list else value.values())
        else:
            items = tuple.__iter__(value) if isinstance(value, tuple) else ()
        owned = [item for item in islice(items, PROBES) if count_references(<PyObject *>item) == 2]
        if not owned:
            break
        value = max(owned, key=count_items)
    # numpy cannot resize an array that has a weak reference.
    return ref(value) if type(value).__weakrefoffset__ and not is_bare_data((value,)) else value


@cython.final
@cython.internal
@cython.no_gc
@cython.freelist(8)
cdef class Claim:
    """Counts one result as unread for as long as this object exists."""

    cdef Pacer pacer
    cdef int64_t size, position
    cdef int64_t hold_ns  # for which rule 2 applies after a late read
    cdef int64_t loop_ns  # the extension of that time
    cdef object witness   # shows whether a result that was passed on still exists, or None

    cdef bint is_stored(self) except -1:
        if type(self.witness) is ref:
            return self.witness() is not None
        return count_references(<PyObject *>self.witness) > 1

    def __dealloc__(self):
        cdef int64_t now, start
        with cython.critical_section(self.pacer):
            self.pacer.released += self.size
            if self.pacer.added - self.position >= UNPACED_BYTES // 2:
                now = dsm_os_monotonic_ns()  # the times of a burst of reads add up only briefly
                start = min(max(self.pacer.reading_ns, now), now + 20 * PAUSE_NS)
                self.pacer.reading_ns = start + self.hold_ns
                self.pacer.looping_ns = self.pacer.reading_ns + self.loop_ns
                if self.witness is not None and not self.pacer.late_peak:
                    self.pacer.late_peak = max(self.pacer.peak, <int64_t>UNPACED_BYTES)


@cython.final
@cython.internal
cdef class Pacer:
    """Decides when results are due, until their pool has no jobs left."""

    cdef int64_t added, released  # the estimated memory of all claims, and of those that have ended
    cdef int64_t peak             # of the backlog
    cdef int64_t recent_size      # of the last large result, less that of the results since
    cdef int64_t debt_ns, repaid_ns  # by rule 1, and the time of the last repayment
    cdef int64_t reading_ns       # rule 2 applies until this time
    cdef int64_t looping_ns       # or until this one, if no thread waits
    cdef int64_t late_peak        # the peak when a witness first showed a late read, or 0

    cdef bint is_due(self, Job job, int64_t size, bint is_needed) noexcept:
        # `is_needed` says that a thread waits for a later job, or for all jobs.
        cdef int64_t unread = self.added - self.released
        if (job.unclaimed_size + size) * SMALL_FACTOR <= self.recent_size:  # a map is one result
            return True
        if unread < UNPACED_BYTES or unread + job.unclaimed + size // 2 < self.peak:
            return True
        cdef int64_t now = dsm_os_monotonic_ns()
        if now < self.reading_ns or (now < self.looping_ns and (job.is_iterated or not is_needed)):
            return False
        return self.debt_ns < PAUSE_NS or (is_needed and self.lift(False))

    cdef bint lift(self, bint is_next) noexcept:
        # Ends a delay for a waiting thread, unless another one may be working through the backlog.
        # If rule 2 has not stopped the growth, the program retains its results on purpose.
        self.looping_ns = 0
        if is_next and (not self.late_peak or self.peak > self.late_peak + UNPACED_BYTES // 2):
            self.reading_ns = 0
        elif self.late_peak or self.debt_ns < PAUSE_NS:
            return False
        self.debt_ns = -CREDIT_NS
        return True

    cdef Claim add(self, int64_t size, int64_t memory, bint is_for_iterator, uint32_t workers):
        # If only an iterator needs the results, a slow pace costs no time. Two for each worker may
        # merely have overtaken the one that it needs next.
        cdef Claim claim = Claim.__new__(Claim)
        cdef int64_t unread = self.added - self.released
        cdef bint is_slow = is_for_iterator and unread >= 2 * workers * memory
        self.recent_size = max(size, self.recent_size - memory)
        if unread and unread + memory // 2 > max(self.peak, <int64_t>UNPACED_BYTES):
            self.debt_ns += estimate_pipe_ns(size) if is_slow else size * GROWTH_NS_PER_KB // 1000
            self.repaid_ns = self.repaid_ns or dsm_os_monotonic_ns()
        self.peak = max(self.peak, unread + memory)
        self.added += memory
        claim.pacer, claim.size, claim.position = self, memory, self.added
        claim.hold_ns = estimate_pipe_ns(memory)
        claim.loop_ns = min(3 * claim.hold_ns, <int64_t>LOOP_NS)
        return claim

    cdef void repay(self, int64_t woken_ns) noexcept:
        # Ends a pause. All time since the last one counts, unless another thread holds the GIL.
        cdef int64_t now = dsm_os_monotonic_ns()
        cdef bint is_busy = HAS_GIL and now - woken_ns > 4 * PAUSE_NS
        self.debt_ns = max(self.debt_ns - (BUSY_PAUSE_NS if is_busy else now - self.repaid_ns), 0)
        self.repaid_ns = now
