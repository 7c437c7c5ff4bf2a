# The binding of csrc/mem/fifo.h: a queue of messages (values/messages.pyx) that needs no cluster.
#
# Each part of a message follows its word (mp/blocks.pxd), unless it is in a block. No Python
# code runs while an end is locked, so signal handlers and finalizers may use the queue.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from cpython.exc cimport PyErr_CheckSignals, PyErr_SetFromErrno
from cpython.memoryview cimport PyMemoryView_GET_BUFFER
from dsm_native._native.gil cimport is_long_work
from dsm_native._native.mp.blocks cimport (
    DSM_BLOCK_BYTES_MIN, IS_LAST, Block, Blocks, create_part, describe_part, dsm_atomic_u64,
    dsm_blocks, dsm_blocks_drop, is_in_block, size_of,
)
from dsm_native._native.values.messages cimport dump_pickle, dump_record, loads
from libc.math cimport INFINITY
from libc.stdint cimport uint32_t, uint64_t

from queue import Empty, Full

from dsm_native import exceptions

include "../greenlets.pxi"


cdef extern from "mem/fifo_tasks.h" nogil:
    const uint32_t DSM_FIFO_CONSUMERS, DSM_FIFO_RESERVATIONS
    const uint32_t DSM_FIFO_BLOCKS_TABLE, DSM_FIFO_HEADER_BYTES
    uint64_t dsm_load_acquire_u64(const dsm_atomic_u64 *word)
    ctypedef struct dsm_fifo_shm:
        uint64_t capacity
        dsm_atomic_u64 lost_tasks
    ctypedef struct dsm_fifo:
        dsm_fifo_shm *shared
        const dsm_blocks *blocks
        int event
    ctypedef enum dsm_fifo_role:
        DSM_FIFO_PUT
        DSM_FIFO_GET
        DSM_FIFO_JOIN

    uint64_t dsm_blocks_count_bytes(const dsm_blocks *table)
    int dsm_os_event_open()
    uint64_t dsm_os_monotonic_ns()
    bint dsm_fifo_open(dsm_fifo *fifo, int file, int event, uint64_t capacity)
    void dsm_fifo_close(dsm_fifo *fifo)
    uint64_t dsm_fifo_length(const dsm_fifo *fifo)
    bint dsm_fifo_ready(const dsm_fifo *fifo, dsm_fifo_role role)
    void dsm_fifo_wait(dsm_fifo *fifo, dsm_fifo_role role, uint32_t wait_us)
    void dsm_fifo_wake(dsm_fifo *fifo, dsm_fifo_role role)
    bint dsm_fifo_lock(dsm_fifo *fifo, dsm_fifo_role end, uint32_t wait_ms)
    bint dsm_fifo_transfer(dsm_fifo *fifo, dsm_fifo_role end, void *data, uint64_t length)
    void dsm_fifo_commit(dsm_fifo *fifo, dsm_fifo_role end)
    void dsm_fifo_unlock(dsm_fifo *fifo, dsm_fifo_role end)
    uint64_t dsm_fifo_ticket(const dsm_fifo *fifo, dsm_fifo_role end)
    uint32_t dsm_fifo_reserve(dsm_fifo *fifo)
    void dsm_fifo_end_reservation(dsm_fifo *fifo, uint32_t reservation)
    bint dsm_fifo_end_dead_reservations(dsm_fifo *fifo)
    void dsm_fifo_shut(dsm_fifo *fifo)
    bint dsm_fifo_is_shut(const dsm_fifo *fifo)
    bint dsm_fifo_stalled(const dsm_fifo *fifo, dsm_fifo_role end)
    void dsm_fifo_note_closing(dsm_fifo *fifo)
    bint dsm_fifo_trim_due(const dsm_fifo *fifo)
    void dsm_fifo_trim(dsm_fifo *fifo)
    void dsm_fifo_update_event(dsm_fifo *fifo)
    bint dsm_fifo_polled(const dsm_fifo *fifo)
    uint32_t dsm_fifo_enter(dsm_fifo *fifo)
    void dsm_fifo_leave(dsm_fifo *fifo, uint32_t consumer)
    void dsm_fifo_start_task(dsm_fifo *fifo, uint32_t consumer)
    bint dsm_fifo_finish_task(dsm_fifo *fifo, uint32_t consumer)
    uint64_t dsm_fifo_end_lost_tasks(dsm_fifo *fifo)
    void dsm_fifo_discard_task(dsm_fifo *fifo)
    uint64_t dsm_fifo_open_tasks(const dsm_fifo *fifo)
    uint64_t dsm_fifo_completions(const dsm_fifo *fifo)

cdef extern from "os/os_memory_file.h" nogil:
    int dsm_os_event_watch(int event)

cdef enum:
    UNBOUNDED = 1 << 30  # no queue reaches such a capacity
    SLICE_MS = 100
    LOCK_SLICE_MS = 10
    GREENLET_SLICE_MS = 2
    UNWATCHED_BYTES = 128 << 20  # of blocks, which may stay until the next call
    STALL_MS = 500  # a profiler stops a process for less, which must not fail a `put_nowait`


def open_event():
    """Return the descriptor of a new event counter."""
    cdef int descriptor = dsm_os_event_open()
    if descriptor < 0:
        PyErr_SetFromErrno(OSError)
    return descriptor


cdef inline double now_ms() noexcept:
    return dsm_os_monotonic_ns() / 1e6


cdef inline double find_deadline(bint block, object timeout) except? -1:
    if not block:
        return 0
    return INFINITY if timeout is None else now_ms() + 1000 * <double>timeout


@cython.final
@cython.no_gc  # a collector would close the descriptors before `__dealloc__` has used them
cdef class Fifo:
    """A mapped FIFO. It retains the objects that own its memory file and its event counter.

    A capacity initializes a new file.
    """

    cdef dsm_fifo fifo
    cdef readonly object file, event
    cdef readonly Blocks blocks
    cdef object __weakref__

    def __cinit__(self, file, event, uint64_t capacity=0):
        self.file, self.event = file, event
        if not dsm_fifo_open(&self.fifo, file.fileno(), event.fileno(), capacity):
            PyErr_SetFromErrno(OSError)
        self.blocks = Blocks(file.fileno(), DSM_FIFO_BLOCKS_TABLE)
        self.fifo.blocks = &self.blocks.account.table

    def __dealloc__(self):
        cdef int watch
        if self.blocks is not None:
            if self.blocks.is_used() and self.blocks.has_file():
                watch, self.event = dsm_os_event_watch(self.fifo.event), None
                if watch >= 0:
                    self.blocks.end_with(watch, DSM_FIFO_HEADER_BYTES)
            self.blocks.close()
        dsm_fifo_close(&self.fifo)

    def __reduce__(self):
        return Fifo, (self.file, self.event)

    @property
    def is_shut(self):
        return dsm_fifo_is_shut(&self.fifo)

    @property
    def open_tasks(self):
        return dsm_fifo_open_tasks(&self.fifo)

    def __len__(self):
        return dsm_fifo_length(&self.fifo)

    cdef int sleep(self, dsm_fifo_role role, double wait_ms) except -1:
        PyErr_CheckSignals()
        if greenlet_waits() is not None:
            loaded_modules["gevent"].sleep(min(wait_ms, <double>GREENLET_SLICE_MS) / 1000)
            return 0
        with nogil:
            dsm_fifo_wait(&self.fifo, role, <uint32_t>(1000 * min(wait_ms, <double>SLICE_MS)) + 1)
        return PyErr_CheckSignals()

    cdef inline void trim_if_due(self) noexcept:
        if dsm_fifo_trim_due(&self.fifo):
            with nogil:
                dsm_fifo_trim(&self.fifo)

    cdef bint wait(self, dsm_fifo_role end, double deadline) except -1:
        # Returns whether the end is ready. A shutdown also ends the wait.
        cdef double left_ms, check_ms = 0
        while True:
            self.trim_if_due()
            if dsm_fifo_ready(&self.fifo, end):
                return True
            if dsm_fifo_is_shut(&self.fifo):
                return dsm_fifo_ready(&self.fifo, end)
            left_ms = deadline - now_ms()
            check_ms = check_ms or now_ms() + SLICE_MS
            if end == DSM_FIFO_PUT and not (left_ms > 0 and now_ms() < check_ms):
                check_ms = 0
                if dsm_fifo_end_dead_reservations(&self.fifo):
                    continue
            if not left_ms > 0:
                return False
            self.sleep(end, left_ms)

    cdef bint lock(self, dsm_fifo_role end, double deadline=INFINITY) except -1:
        # Only a stopped holder makes this fail.
        cdef bint is_locked = dsm_fifo_lock(&self.fifo, end, 0)
        if not is_locked and deadline == 0:
            deadline = now_ms() + STALL_MS
        while not is_locked:
            PyErr_CheckSignals()
            with nogil:
                is_locked = dsm_fifo_lock(&self.fifo, end, LOCK_SLICE_MS)
            if not now_ms() < deadline and dsm_fifo_stalled(&self.fifo, end):
                break
        return is_locked

    cdef int lock_when_ready(self, dsm_fifo_role end, double deadline) except -1:
        while self.wait(end, deadline) and self.lock(end, deadline):
            if dsm_fifo_ready(&self.fifo, end):
                return 0
            dsm_fifo_unlock(&self.fifo, end)
        return self.refuse(end)

    cdef int refuse(self, dsm_fifo_role end) except -1:
        if dsm_fifo_is_shut(&self.fifo) and end == DSM_FIFO_PUT:
            raise exceptions.QueueShutDownError("cannot put an item: the queue is shut down")
        if dsm_fifo_is_shut(&self.fifo) and not dsm_fifo_length(&self.fifo):
            raise exceptions.QueueShutDownError(
                "cannot get an item: the queue is shut down, and has none left")
        raise Full if end == DSM_FIFO_PUT else Empty

    cdef int transfer(self, dsm_fifo_role end, void *data, uint64_t length) except -1:
        cdef bint ok
        if is_long_work(length):
            with nogil:
                ok = dsm_fifo_transfer(&self.fifo, end, data, length)
        else:
            ok = dsm_fifo_transfer(&self.fifo, end, data, length)
        if not ok:
            PyErr_SetFromErrno(OSError)
        return 0

    cdef int write_part(self, object part, bint is_last) except -1:
        cdef uint64_t word = describe_part(part) | (IS_LAST if is_last else 0)
        self.transfer(DSM_FIFO_PUT, &word, sizeof(word))
        if is_in_block(word):
            return 0
        return self.transfer(DSM_FIFO_PUT, <void *>PyBytes_AS_STRING(part) if type(part) is bytes
                             else PyMemoryView_GET_BUFFER(part).buf, size_of(word))

    cdef object read_part(self, uint64_t *word):
        cdef char *target
        self.transfer(DSM_FIFO_GET, word, sizeof(uint64_t))
        if is_in_block(word[0]):
            return self.blocks.expect(word[0])
        part = create_part(word[0], &target)
        self.transfer(DSM_FIFO_GET, target, size_of(word[0]))
        return part

    cdef int notify(self, dsm_fifo_role end) except -1:
        dsm_fifo_wake(&self.fifo, end)
        # A stopped producer updates the event itself when it continues.
        if dsm_fifo_polled(&self.fifo) and self.lock(DSM_FIFO_PUT, 0):
            dsm_fifo_update_event(&self.fifo)
            dsm_fifo_unlock(&self.fifo, DSM_FIFO_PUT)
        return 0

    cdef inline bint is_large(self) noexcept:
        return dsm_blocks_count_bytes(self.fifo.blocks) > UNWATCHED_BYTES

    def trim(self):
        """Free the memory that is due. Return whether enough is left for another call."""
        if not self.blocks.has_file():
            return False
        self.trim_if_due()
        return self.is_large()

    def note_closing(self):
        """Return the memory to the kernel now, or else when the last message is taken."""
        dsm_fifo_note_closing(&self.fifo)
        self.trim_if_due()

    def update_event(self):
        """From now on, keep the event counter readable while a get would not wait."""
        self.lock(DSM_FIFO_PUT)
        dsm_fifo_update_event(&self.fifo)
        dsm_fifo_unlock(&self.fifo, DSM_FIFO_PUT)

    def poll(self, timeout):
        """Return whether there is a message, after waiting at most `timeout` seconds."""
        return self.wait(DSM_FIFO_GET, find_deadline(True, timeout))

    def put(self, value, bint block, timeout, override=None):
        """Append the value, or raise Full. `override` is that of `dumps`.

        Return whether the value has taken a block, and the blocks now need calls of `trim`.
        """
        cdef double deadline = find_deadline(block, timeout)
        cdef uint32_t reservation = DSM_FIFO_RESERVATIONS
        if dsm_fifo_is_shut(&self.fifo) or not self.wait(DSM_FIFO_PUT, deadline):
            self.refuse(DSM_FIFO_PUT)
        try:
            message = dump_record(value, override)
            if type(message) is bytes and len(<bytes>message) < DSM_BLOCK_BYTES_MIN:
                self.lock_when_ready(DSM_FIFO_PUT, deadline)
                self.append([message])
                return False
            # A put that is refused must neither copy a buffer, nor let a reducer export anything.
            if self.fifo.shared.capacity < UNBOUNDED:
                self.lock_when_ready(DSM_FIFO_PUT, deadline)
                reservation = dsm_fifo_reserve(&self.fifo)
                dsm_fifo_unlock(&self.fifo, DSM_FIFO_PUT)
            if message is None:
                message = dump_pickle(value, override)
            parts = self.blocks.place(message, True)
            if reservation == DSM_FIFO_RESERVATIONS:
                self.lock_when_ready(DSM_FIFO_PUT, deadline)
            elif not self.lock(DSM_FIFO_PUT, deadline):
                self.refuse(DSM_FIFO_PUT)
            dsm_fifo_end_reservation(&self.fifo, reservation)
            reservation = DSM_FIFO_RESERVATIONS
            self.append(parts)
        except BaseException:
            dsm_fifo_end_reservation(&self.fifo, reservation)
            dsm_fifo_wake(&self.fifo, DSM_FIFO_PUT)  # another producer can use the space
            raise
        for part in parts:
            if type(part) is Block:
                return self.is_large()
        return False

    cdef int append(self, list parts) except -1:
        # Commits a message, and unlocks the producers' end.
        cdef Py_ssize_t index
        cdef bint is_shut = dsm_fifo_is_shut(&self.fifo)
        try:
            if not is_shut:
                for index in range(len(parts)):
                    self.write_part(parts[index], index == len(parts) - 1)
                for part in parts:
                    if type(part) is Block:
                        (<Block>part).send(dsm_fifo_ticket(&self.fifo, DSM_FIFO_PUT))
                dsm_fifo_commit(&self.fifo, DSM_FIFO_PUT)
        finally:
            dsm_fifo_unlock(&self.fifo, DSM_FIFO_PUT)
        return self.refuse(DSM_FIFO_PUT) if is_shut else self.notify(DSM_FIFO_GET)

    def get(self, bint block, timeout, uint32_t consumer=DSM_FIFO_CONSUMERS):
        """Remove and return the oldest value, or raise Empty. A consumer starts a task with it."""
        cdef uint64_t ticket, word = 0
        cdef Py_ssize_t index
        cdef list parts = []
        self.lock_when_ready(DSM_FIFO_GET, find_deadline(block, timeout))
        try:
            while not word & IS_LAST:
                parts.append(self.read_part(&word))
            ticket = dsm_fifo_ticket(&self.fifo, DSM_FIFO_GET)
            dsm_fifo_start_task(&self.fifo, consumer)
            dsm_fifo_commit(&self.fifo, DSM_FIFO_GET)
            for part in parts:
                if type(part) is Block:
                    (<Block>part).claim(ticket)
        finally:
            dsm_fifo_unlock(&self.fifo, DSM_FIFO_GET)
        self.notify(DSM_FIFO_PUT)
        part = None
        for index in range(len(parts)):
            if type(parts[index]) is Block:
                parts[index] = (<Block>parts[index]).deliver(True)
        self.trim_if_due()
        stream = parts.pop(0)
        return loads(stream, parts)

    def shut_down(self, bint is_immediate):
        """Refuse further puts, and wake both ends. `is_immediate` also drops the messages."""
        self.lock(DSM_FIFO_PUT)
        dsm_fifo_shut(&self.fifo)
        dsm_fifo_unlock(&self.fifo, DSM_FIFO_PUT)
        if is_immediate:
            self.lock(DSM_FIFO_GET)
            try:
                while dsm_fifo_length(&self.fifo):
                    self.skip_message()
            finally:
                dsm_fifo_unlock(&self.fifo, DSM_FIFO_GET)
        self.notify(DSM_FIFO_GET)
        self.note_closing()

    cdef int skip_message(self) except -1:
        cdef uint64_t word = 0, ticket = dsm_fifo_ticket(&self.fifo, DSM_FIFO_GET)
        while not word & IS_LAST:
            self.transfer(DSM_FIFO_GET, &word, sizeof(word))
            if not is_in_block(word):
                dsm_fifo_transfer(&self.fifo, DSM_FIFO_GET, NULL, size_of(word))
        dsm_fifo_commit(&self.fifo, DSM_FIFO_GET)
        dsm_blocks_drop(self.fifo.blocks, ticket)
        dsm_fifo_discard_task(&self.fifo)
        return 0

    def enter(self):
        """Return this process's number as a consumer of tasks."""
        self.lock(DSM_FIFO_GET)
        cdef uint32_t consumer = dsm_fifo_enter(&self.fifo)
        dsm_fifo_unlock(&self.fifo, DSM_FIFO_GET)
        return consumer

    def leave(self, uint32_t consumer):
        """Record that the consumer's open tasks will not be lost by its exit."""
        self.lock(DSM_FIFO_GET)
        dsm_fifo_leave(&self.fifo, consumer)
        dsm_fifo_unlock(&self.fifo, DSM_FIFO_GET)

    def finish_task(self, uint32_t consumer):
        """Mark one task as done. Return False if all are done already."""
        self.lock(DSM_FIFO_GET)
        cdef bint was_open = dsm_fifo_finish_task(&self.fifo, consumer)
        dsm_fifo_unlock(&self.fifo, DSM_FIFO_GET)
        return was_open

    def join(self):
        """Wait until no task is open. Return the number of tasks that are lost so far."""
        cdef uint64_t completions = dsm_fifo_completions(&self.fifo)
        while not dsm_fifo_ready(&self.fifo, DSM_FIFO_JOIN):
            self.sleep(DSM_FIFO_JOIN, SLICE_MS)
            if dsm_fifo_completions(&self.fifo) != completions:
                break
            self.lock(DSM_FIFO_GET)
            dsm_fifo_end_lost_tasks(&self.fifo)
            dsm_fifo_unlock(&self.fifo, DSM_FIFO_GET)
        return dsm_load_acquire_u64(&self.fifo.shared.lost_tasks)
