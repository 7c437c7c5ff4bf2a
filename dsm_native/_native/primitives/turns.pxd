# Declarations from csrc/mem/turn.h, and the base class of a waiter's turn.
from dsm_native._native.core cimport cbool, uint32_t, uint64_t
from dsm_native._native.cluster.handle cimport Handle


cdef extern from "mem/turn.h" nogil:
    ctypedef struct dsm_turn_shm:
        pass
    ctypedef struct dsm_turn:
        pass
    dsm_turn_shm *dsm_turn_of_record(void *record) noexcept
    cbool dsm_turn_claimed(const dsm_turn_shm *shared, uint64_t tag) noexcept


cdef class Turn:
    cdef Handle handle
    cdef uint32_t participant
    cdef dsm_turn state
    cdef object line
    cdef unsigned long thread
    cdef uint32_t first  # 1 once no thread is ahead in the line; the thread sleeps on it

    cdef int begin(self, Handle handle, dsm_turn_shm *shared, uint64_t tag) except -1
    cpdef bint allows(self, bint available) except -1
    cpdef double claim(self) except -1
    cdef int join_line(self, object line) except -1
    cdef bint is_first(self) noexcept
    cdef int sleep_in_line(self, double seconds, uint32_t awaited) except -1
    cdef bint is_attached(self) noexcept
    cdef int leave_line(self) except -1
    cdef void wake_others(self, bint acquired) noexcept
    cpdef int end(self, bint acquired) except -1
