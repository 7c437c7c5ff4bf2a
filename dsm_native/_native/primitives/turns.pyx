# The order in which waiters get a lock or a semaphore: a binding of csrc/mem/turn.h.
#
# The waiters of a process stand in a line: threads here, tasks and greenlets in event_loops.py.
# Only the first of each line competes, and among those the oldest one posts a claim. No Python code
# runs when a turn ends, so an interrupt cannot leave a claim or a place in the line behind.
cimport cython
from cpython.exc cimport PyErr_CheckSignals
from dsm_native._native.core cimport (
    DSM_LOCK_SLICE_MS, cbool, dsm_cluster_forked, uint32_t, uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from libc.math cimport INFINITY

from dsm_native._native.forks import call_in_child


cdef extern from "mem/turn.h" nogil:
    ctypedef struct dsm_atomic_u32:
        pass
    dsm_turn dsm_turn_begin(dsm_turn_shm *shared, uint64_t tag) noexcept
    cbool dsm_turn_allows(dsm_turn *turn, cbool available) noexcept
    uint32_t dsm_turn_claim(dsm_turn *turn) noexcept
    cbool dsm_turn_end(dsm_turn *turn) noexcept
    void dsm_store_release_u32(dsm_atomic_u32 *word, uint32_t value) noexcept
    uint32_t dsm_load_acquire_u32(const dsm_atomic_u32 *word) noexcept
    void dsm_os_word_wait(const dsm_atomic_u32 *word, uint32_t expected, uint32_t wait_us) noexcept
    void dsm_os_word_wake(const dsm_atomic_u32 *word, uint32_t waiters) noexcept

cdef extern from "sync/sync.h" nogil:
    void *dsm_sync_report_wait(const void *space, uint32_t was, uint32_t now) noexcept

cdef extern from "Python.h":
    unsigned long PyThread_get_thread_ident() noexcept nogil


cdef dict lines = {}  # (handle, name of the line) -> the turns of its threads, oldest first
call_in_child(lines.clear)


cdef class Turn:
    """One waiter's claim to a lock or semaphore, and a thread's place in its process's line."""

    cdef int begin(self, Handle handle, dsm_turn_shm *shared, uint64_t tag) except -1:
        self.handle, self.participant = handle, handle.space.participant
        self.state = dsm_turn_begin(shared, tag)
        self.first = 1
        return 0

    cpdef bint allows(self, bint available) except -1:
        """Return whether the waiter may try to acquire. `available` says if that would succeed."""
        handle_ready(self.handle)
        return dsm_turn_allows(&self.state, available)

    cpdef double claim(self) except -1:
        """Post the claim if it is due, and return the seconds that the waiter may sleep."""
        handle_ready(self.handle)
        cdef uint32_t limit_us = dsm_turn_claim(&self.state)
        return limit_us * 1e-6 if limit_us else INFINITY

    cdef int join_line(self, object line) except -1:
        self.thread = PyThread_get_thread_ident()
        name = self.handle, line
        with cython.critical_section(lines):
            turns = <list>lines.setdefault(name, [])
            for other in turns:
                if (<Turn>other).thread == self.thread:  # a signal handler has interrupted a wait
                    return 0
            self.first, self.line = not turns, name
            turns.append(self)
        return 0

    cdef bint is_first(self) noexcept:
        return dsm_load_acquire_u32(<dsm_atomic_u32 *>&self.first)

    cdef int sleep_in_line(self, double seconds, uint32_t awaited) except -1:
        # Sleeps for at most one slice, until the threads ahead have left the line.
        cdef uint32_t wait_us = <uint32_t>min(seconds * 1e6 + 1, DSM_LOCK_SLICE_MS * 1e3)
        handle_ready(self.handle)
        cdef bint reported = dsm_sync_report_wait(self.handle.space, 0, awaited) != NULL
        with nogil:
            dsm_os_word_wait(<dsm_atomic_u32 *>&self.first, 0, wait_us)
        if reported and self.is_attached():
            dsm_sync_report_wait(self.handle.space, awaited, 0)
        PyErr_CheckSignals()
        if not self.is_first():  # the exiting interpreter may have frozen the threads ahead
            self.handle.check_wait()
        return handle_ready(self.handle)

    cdef bint is_attached(self) noexcept:
        return (self.handle.cluster != NULL and not dsm_cluster_forked(self.handle.cluster)
                and self.handle.space.participant == self.participant)

    cdef int leave_line(self) except -1:
        cdef Turn successor
        with cython.critical_section(lines):
            turns = <list>lines.get(self.line)
            if turns is None or self not in turns:  # this is a forked child
                return 0
            turns.remove(self)
            if not turns:
                del lines[self.line]
                return 0
            successor = <Turn?>turns[0]
            dsm_store_release_u32(<dsm_atomic_u32 *>&successor.first, 1)
        dsm_os_word_wake(<dsm_atomic_u32 *>&successor.first, 1)
        return 0

    cdef void wake_others(self, bint acquired) noexcept:
        # Wakes the waiters that have yielded to the claim, if there may be something left for them.
        pass

    cpdef int end(self, bint acquired) except -1:
        """Withdraw the claim and leave the line."""
        if self.is_attached() and dsm_turn_end(&self.state):
            self.wake_others(acquired)
        return 0 if self.line is None else self.leave_line()
