# The binding of csrc/mem/fifo.h: a queue of messages (values/messages.pyx) that needs no cluster.
#
# Each part of a message follows a word with its length and flags. No Python code runs while an end
# is locked, so signal handlers and finalizers may use the queue.
cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_CheckSignals, PyErr_SetFromErrno
from cpython.memoryview cimport PyMemoryView_GET_BUFFER
from dsm_native._native.gil cimport is_long_work
from libc.math cimport INFINITY
from libc.stdint cimport uint32_t, uint64_t

import errno
from os import close
from queue import Empty, Full

from dsm_native._native.values.messages import dumps, loads

include "../greenlets.pxi"
include "../values/conversion.pxi"


cdef extern from "mem/fifo_tasks.h" nogil:
    const uint32_t DSM_FIFO_CONSUMERS
    ctypedef struct dsm_atomic_u64:
        pass
    uint64_t dsm_load_acquire_u64(const dsm_atomic_u64 *word)
    ctypedef struct dsm_fifo_shm:
        dsm_atomic_u64 lost_tasks
    ctypedef struct dsm_fifo:
        dsm_fifo_shm *shared
    ctypedef enum dsm_fifo_role:
        DSM_FIFO_PUT
        DSM_FIFO_GET
        DSM_FIFO_JOIN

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
    uint64_t dsm_fifo_completions(const dsm_fifo *fifo)

cdef enum:
    IS_LAST = 1
    IS_BYTES = 2
    FLAG_BITS = 2
    SLICE_MS = 100
    LOCK_SLICE_MS = 10
    GREENLET_SLICE_MS = 2
    STALL_MS = 500  # a profiler stops a process for less, which must not fail a `put_nowait`


def open_event():
    """Return the descriptor of a new event counter."""
    cdef int descriptor = dsm_os_event_open()
    if descriptor < 0:
        PyErr_SetFromErrno(OSError)
    return descriptor


cdef bint lacks_descriptors(object error) except -1:
    # `tempfile` reports that lack as a missing directory.
    try:
        close(open_event())
    except OSError:
        return True
    return error.errno in (errno.EMFILE, errno.ENFILE)


cdef inline double now_ms() noexcept:
    return dsm_os_monotonic_ns() / 1e6


cdef inline double find_deadline(bint block, object timeout) except? -1:
    if not block:
        return 0
    return INFINITY if timeout is None else now_ms() + 1000 * <double>timeout


@cython.final
cdef class Fifo:
    """A mapped FIFO. It retains the objects that own its memory file and its event counter.

    A capacity initializes a new file.
    """

    cdef dsm_fifo fifo
    cdef readonly object file, event

    def __cinit__(self, file, event, uint64_t capacity=0):
        self.file, self.event = file, event
        if not dsm_fifo_open(&self.fifo, file.fileno(), event.fileno(), capacity):
            PyErr_SetFromErrno(OSError)

    def __dealloc__(self):
        dsm_fifo_close(&self.fifo)

    def __reduce__(self):
        return Fifo, (self.file, self.event)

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
        cdef double left_ms
        while True:
            self.trim_if_due()
            if dsm_fifo_ready(&self.fifo, end):
                return True
            left_ms = deadline - now_ms()
            if not left_ms > 0:
                return False
            self.sleep(end, left_ms)

    cdef bint lock(self, dsm_fifo_role end, double deadline=INFINITY) except -1:
        # As in the standard queue, a busy consumer can cause Empty, but a busy producer never Full.
        cdef bint is_locked = dsm_fifo_lock(&self.fifo, end, 0)
        if not is_locked and end == DSM_FIFO_PUT and deadline == 0:
            deadline = now_ms() + STALL_MS
        while not is_locked:
            PyErr_CheckSignals()
            with nogil:
                is_locked = dsm_fifo_lock(&self.fifo, end, LOCK_SLICE_MS)
            if not now_ms() < deadline and (
                    end == DSM_FIFO_GET or dsm_fifo_stalled(&self.fifo, end)):
                break
        return is_locked

    cdef bint lock_when_ready(self, dsm_fifo_role end, double deadline) except -1:
        while self.wait(end, deadline):
            if not self.lock(end, deadline):
                break
            if dsm_fifo_ready(&self.fifo, end):
                return True
            dsm_fifo_unlock(&self.fifo, end)
        return False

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
        cdef uint64_t word = <uint64_t>len(part) << FLAG_BITS | (IS_LAST if is_last else 0)
        if type(part) is bytes or type(part.obj) is bytes:
            word |= IS_BYTES
        self.transfer(DSM_FIFO_PUT, &word, sizeof(word))
        return self.transfer(DSM_FIFO_PUT, <void *>PyBytes_AS_STRING(part) if type(part) is bytes
                             else PyMemoryView_GET_BUFFER(part).buf, word >> FLAG_BITS)

    cdef object read_part(self, uint64_t *word):
        self.transfer(DSM_FIFO_GET, word, sizeof(uint64_t))
        cdef uint64_t length = word[0] >> FLAG_BITS
        if word[0] & IS_BYTES:
            part = PyBytes_FromStringAndSize(NULL, length)
            self.transfer(DSM_FIFO_GET, PyBytes_AS_STRING(part), length)
        else:
            part = PyByteArray_FromStringAndSize(NULL, length)
            self.transfer(DSM_FIFO_GET, PyByteArray_AS_STRING(part), length)
        return part

    cdef int notify(self, dsm_fifo_role end) except -1:
        dsm_fifo_wake(&self.fifo, end)
        # A stopped producer updates the event itself when it continues.
        if dsm_fifo_polled(&self.fifo) and self.lock(DSM_FIFO_PUT, 0):
            dsm_fifo_update_event(&self.fifo)
            dsm_fifo_unlock(&self.fifo, DSM_FIFO_PUT)
        return 0

    def note_closing(self):
        """Return the memory to the kernel now, or else when the last message is taken."""
        dsm_fifo_note_closing(&self.fifo)
        self.trim_if_due()

    def update_event(self):
        """From now on, keep the event counter readable while there is a message."""
        self.lock(DSM_FIFO_PUT)
        dsm_fifo_update_event(&self.fifo)
        dsm_fifo_unlock(&self.fifo, DSM_FIFO_PUT)

    def poll(self, timeout):
        """Return whether there is a message, after waiting at most `timeout` seconds."""
        return self.wait(DSM_FIFO_GET, find_deadline(True, timeout))

    def put(self, value, bint block, timeout, on_error):
        """Append the value, or raise Full. If pickling fails, call `on_error(error, value)`."""
        cdef double deadline = find_deadline(block, timeout)
        cdef Py_ssize_t index
        if not self.wait(DSM_FIFO_PUT, deadline):  # before any reducer has an effect
            raise Full
        message, error, interruption = convert(dumps, value)
        if error is not None or interruption is not None:
            dsm_fifo_wake(&self.fifo, DSM_FIFO_PUT)  # another producer can use the space
            if interruption is not None:
                raise interruption
            if isinstance(error, OSError) and lacks_descriptors(error):
                raise error  # the item is valid, and its consumer would wait forever
            try:
                raise error
            except Exception:  # the standard hook prints the exception that is being handled
                on_error(error, value)
            return
        cdef list parts = [message] if type(message) is bytes else message
        if not self.lock_when_ready(DSM_FIFO_PUT, deadline):
            raise Full
        try:
            for index in range(len(parts)):
                self.write_part(parts[index], index == len(parts) - 1)
            dsm_fifo_commit(&self.fifo, DSM_FIFO_PUT)
        finally:
            dsm_fifo_unlock(&self.fifo, DSM_FIFO_PUT)
        self.notify(DSM_FIFO_GET)

    def get(self, bint block, timeout, uint32_t consumer=DSM_FIFO_CONSUMERS):
        """Remove and return the oldest value, or raise Empty. A consumer starts a task with it."""
        cdef uint64_t word
        cdef list buffers = []
        if not self.lock_when_ready(DSM_FIFO_GET, find_deadline(block, timeout)):
            raise Empty
        try:
            stream = self.read_part(&word)
            while not word & IS_LAST:
                buffers.append(self.read_part(&word))
            dsm_fifo_start_task(&self.fifo, consumer)
            dsm_fifo_commit(&self.fifo, DSM_FIFO_GET)
        finally:
            dsm_fifo_unlock(&self.fifo, DSM_FIFO_GET)
        self.notify(DSM_FIFO_PUT)
        self.trim_if_due()
        return loads(stream, buffers)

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
