# The lock of task_lock.pyx, for compiled steps that take it themselves.
from dsm_native._native.free_threading cimport HAS_GIL, Section


cdef struct Hold:
    Section section
    bint is_nested


cdef void acquire(Hold *hold) noexcept
cdef void release(Hold *hold) noexcept


cdef inline void lock_tasks(Hold *hold) noexcept:
    if not HAS_GIL:
        acquire(hold)


cdef inline void unlock_tasks(Hold *hold) noexcept:
    if not HAS_GIL:
        release(hold)
