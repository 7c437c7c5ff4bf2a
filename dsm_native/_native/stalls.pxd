from dsm_native._native.core cimport dsm_fault
from dsm_native._native.cluster.handle cimport Handle

# Turns the stalls of this thread on or off, at most until its step ends. Returns the old setting.
cdef bint allow_stalls(bint is_allowed) noexcept
# Whether this thread runs a step, and has just stalled behind a process that is still stopped.
cpdef bint is_still_stalled() noexcept
# Call this after DSM_LOCK_TIMEOUT. In a step, it raises StalledError if a process is stopped.
cdef int check_stall(Handle handle, const dsm_fault *fault, object subject) except -1
