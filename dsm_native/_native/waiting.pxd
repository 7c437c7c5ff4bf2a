# How every call waits: in slices, between which signals, the time-out and the cluster's end are
# looked at (I-4).
from dsm_native._native.core cimport dsm_fault, dsm_status, uint32_t, uint64_t
from dsm_native._native.handle cimport Handle


cdef class Patience:
    cdef Handle handle
    cdef uint64_t start
    cdef double limit

    cdef double passed(self) noexcept
    cdef uint32_t slice_ms(self) noexcept
    cdef int again(self, dsm_status status, const dsm_fault *fault, object subject) except -1
    cdef int go_on(self, dsm_status status, const dsm_fault *fault, object subject) except -1
