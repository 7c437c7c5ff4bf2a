# Pacing: the unread results of a pool grow no faster than the standard pool's pipe lets them.
#
# A delivered result has a claim on the pool's backlog. The claim is stored with the result, and is
# released when the program reads or drops that. While the backlog is large, the next result stays
# in its worker's ring until it is due, and that worker soon waits. Each result becomes due, so a
# program that reads nothing still finishes.
#
#   a thread waits for    the next result is due
#   that result           at once. The backlog restarts, since the program retains it on purpose
#   an earlier one        at once while few have overtaken it, and then at the pipe's pace
#   a later one, or all   at once, unless another thread is reading
#   none                  at the pipe's pace, or more slowly while the program is reading
#
# A result that only replaces a released one is due at once, since the backlog has been that large
# before. A loop that holds its last result while it waits for the next thus runs at full speed.
#
# Only the receiver uses a pacer. It takes no lock, which could suspend that of its queue, and it
# runs no Python code. Any thread may release a claim.

cdef extern from "Python.h":
    Py_ssize_t count_references "Py_REFCNT"(PyObject *)

cdef enum:
    UNPACED_BYTES = 32 << 20
    SMALL_RESULT_BYTES = 1024  # a future takes more memory than such a result
    RESULT_OVERHEAD_BYTES = 200  # of the objects that hold a result
    OBJECT_FACTOR = 6  # small objects take about this multiple of their encoded size
    PACE_NS_PER_BYTE = 5
    PACE_NS_PER_RESULT = 30_000
    PACE_PAUSE_US = 1000
    READING_FACTOR = 4  # a loop that is reading and has results left gains nothing from more
    READING_NS = 1_000_000_000  # after its last read, it may instead wait for something else
    LATE_NS = 4_000_000  # after a longer pause, the receiver has waited for the GIL or a CPU
    LATE_FACTOR = 16  # the reader of a pipe waits that long for every 64 KiB
    SEARCH_NS_PER_JOB = 2000  # between two searches for an awaited job
    PROBES = 8  # the witnesses that one sweep checks out of order, and the items of a container

cdef enum:
    PACE_NONE, PACE_LARGE, PACE_ALL  # which of a job's results are counted and can be delayed


@cython.final
@cython.internal
cdef class Backlog:
    """The estimated memory of the unread results."""

    cdef uint64_t added_count, added_bytes  # only the receiver writes these
    cdef uint64_t released_count, released_bytes, read_ns


@cython.final
@cython.internal
@cython.no_gc
@cython.freelist(8)
cdef class Claim:
    """Counts one result as unread for as long as this object exists."""

    cdef Backlog backlog
    cdef uint64_t size, number

    def __dealloc__(self):
        with cython.critical_section(self.backlog):
            self.backlog.released_count += 1
            self.backlog.released_bytes += self.size
            if self.number != self.backlog.added_count:  # it was not dropped on arrival
                self.backlog.read_ns = dsm_os_monotonic_ns()


@cython.final
@cython.internal
cdef class Witness:
    """Holds the claim of a result that a callback may have passed on, until that result is freed.

    It watches one part of the result. That is a weak reference, or a leaf such as a buffer or a
    number, so the rest of the result is freed on time.
    """

    cdef object part
    cdef Claim claim

    cdef bint is_obsolete(self) except -1:
        if type(self.part) is ref:
            return self.part() is None
        return count_references(<PyObject *>self.part) == 1


cdef uint64_t estimate_memory(object message, object value, uint64_t size) except? 0:
    if type(value) is not bytes and type(value) is not str:
        size += (OBJECT_FACTOR - 1) * len(stream_of(message))
    return size + RESULT_OVERHEAD_BYTES


cdef Py_ssize_t count_items(object value) except -1:
    kind = type(value)
    if kind is list or kind is tuple or kind is dict or kind is str or kind is bytes:
        return len(value)
    return 0


cdef object find_largest_item(object value):
    # Returns the largest of a few items of a container, to which nothing else refers, or None.
    if type(value) is list:
        items = reversed(value)
    elif type(value) is dict:
        items = reversed(value.values())
    elif PyTuple_Check(value):
        items = tuple.__iter__(value)
    else:
        return None
    largest = None
    for item in islice(items, PROBES):
        if count_references(<PyObject *>item) == 2:  # the container and this variable
            if largest is None or count_items(item) > count_items(largest):
                largest = item
    return largest


cdef object choose_part(object message, object value):
    # Returns the largest buffer that the value has adopted, or else a leaf of its largest item.
    cdef Py_ssize_t index
    part = None
    for index in range(1, len(message) if type(message) is list else 0):
        if count_references(PyList_GET_ITEM(message, index)) > 1:
            if part is None or len(message[index]) > len(part):
                part = message[index]
    if part is not None:
        return part
    for index in range(PROBES):
        part = find_largest_item(value)
        if part is None:
            break
        value = part
    if is_bare_data((value,)):  # numpy cannot resize an array that has a weak reference
        return value
    try:
        return ref(value)
    except TypeError:
        return value


cdef bint has_sleeper(object condition) except -1:
    return bool(getattr(condition, "_waiters", None))


@cython.final
@cython.internal
cdef class Pacer:
    """Decides when the next result of a pool is due."""

    cdef Backlog backlog
    cdef object witnesses
    cdef Py_ssize_t probe     # the witness that the last sweep has checked
    cdef uint64_t limit       # the size to which the backlog may grow without a wait
    cdef int64_t credit_ns    # that pauses have earned. A result that did not wait leaves a debt
    cdef uint64_t paused_ns   # when the next result was last held back, or 0
    cdef uint64_t due_ns      # when a result became due at the pipe's pace, until it is copied
    cdef object awaited       # the key of the job that the last search has found, or None
    cdef uint64_t search_ns   # the earliest time of the next search
    cdef uint64_t wait_ns     # when the wait for that job or for all jobs was noticed

    def __cinit__(self):
        self.backlog, self.witnesses = Backlog.__new__(Backlog), deque()

    cdef int restart(self) except -1:
        # The results so far no longer count.
        self.limit = 0
        if self.backlog.added_count != self.backlog.released_count:
            self.backlog = Backlog.__new__(Backlog)
            self.witnesses.clear()
        return 0

    cdef Claim add(self, uint64_t size):
        cdef Claim claim = Claim.__new__(Claim)
        claim.backlog, claim.size = self.backlog, size
        claim.backlog.added_bytes += size
        claim.backlog.added_count += 1
        claim.number = claim.backlog.added_count
        return claim

    cdef int add_witness(self, Claim claim, object part) except -1:
        cdef Witness witness = Witness.__new__(Witness)
        witness.claim, witness.part = claim, part
        self.witnesses.append(witness)
        return 0

    cdef int sweep(self) except -1:
        # Most programs free their results in order or at once.
        witnesses = self.witnesses
        while witnesses and (<Witness>witnesses[0]).is_obsolete():
            witnesses.popleft()
        if witnesses and (<Witness>witnesses[len(witnesses) - 1]).is_obsolete():
            witnesses.pop()
        for _ in range(min(len(witnesses), <Py_ssize_t>PROBES)):
            self.probe = (self.probe + 1) % len(witnesses)
            if (<Witness>witnesses[self.probe]).is_obsolete():
                del witnesses[self.probe]
        return 0

    cdef bint is_due(self, OwnerEnd owner, PendingCall call, uint64_t size) except -1:
        cdef uint64_t factor = self.choose_factor(owner, call)
        if not factor:
            self.paused_ns = self.credit_ns = self.due_ns = 0
            return True
        cdef uint64_t now = dsm_os_monotonic_ns(), pause = now - self.paused_ns
        cdef uint64_t unread = self.backlog.added_bytes - self.backlog.released_bytes
        unread += call.job.unclaimed  # the earlier chunks of a map
        cdef int64_t cost = PACE_NS_PER_RESULT + size * PACE_NS_PER_BYTE
        self.credit_ns = max(self.credit_ns, -cost)
        if self.paused_ns:
            self.credit_ns += pause // (LATE_FACTOR if pause > LATE_NS else factor)
        if unread + size // 2 >= self.limit:  # the sizes of results vary
            if self.credit_ns < cost:
                self.paused_ns = now
                return False
            self.limit = unread + size
        self.paused_ns, self.credit_ns = 0, min(self.credit_ns - cost, <int64_t>LATE_NS)
        self.due_ns = now if factor == 1 else 0
        return True

    cdef void record_copy(self) noexcept:
        # The time of a pipe includes the copy, so the next result waits that much less.
        if self.due_ns:
            self.credit_ns += dsm_os_monotonic_ns() - self.due_ns
            self.due_ns = 0

    cdef int choose_factor(self, OwnerEnd owner, PendingCall call) except -1:
        # Returns the multiple of the pipe's time that the result waits, by the table above.
        cdef Backlog backlog = self.backlog
        if backlog.added_bytes - backlog.released_bytes < UNPACED_BYTES:
            return 0
        if call.job.is_awaited() and call.job.is_next(call.index):
            return self.restart()
        cdef uint64_t read_ns = backlog.read_ns, now = dsm_os_monotonic_ns()
        cdef bint is_reading = now - read_ns < READING_NS
        self.find_awaited(owner.jobs, now)
        if self.awaited is not None and self.awaited <= call.job._job:
            return backlog.added_count - backlog.released_count >= 2 * owner.queue.workers
        if self.awaited is not None or owner.is_draining:
            return READING_FACTOR if is_reading and read_ns > self.wait_ns else 0
        return READING_FACTOR if is_reading else 1

    cdef int find_awaited(self, dict jobs, uint64_t now) except -1:
        # Futures do not report a wait, so this searches for one, in a small share of the time.
        job = jobs.get(self.awaited)
        if job is not None and (<Job>job).is_awaited():
            return 0
        self.awaited = None
        if now < self.search_ns:
            return 0
        self.search_ns = now + len(jobs) * <uint64_t>SEARCH_NS_PER_JOB
        for job in reversed(list(jobs.values())):
            if isinstance(job, Job) and (<Job>job).is_awaited():
                self.awaited, self.wait_ns = (<Job>job)._job, now
                break
        return 0
