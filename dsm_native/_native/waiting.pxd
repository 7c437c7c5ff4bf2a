# Every call waits in time slices. Between slices it checks for signals, its timeout and the end of
# the cluster (I-4).
from dsm_native._native.core cimport (
    dsm_call, dsm_cluster, dsm_fault, dsm_status, uint32_t, uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle


cdef class Call:
    cdef Handle handle
    cdef dsm_call raw
    cdef dsm_cluster *entered  # NULL between two slices
    cdef uint32_t participant

    cdef int enter(self, uint32_t wait_ms) except -1
    cdef void leave(self) noexcept
    # Raises the exception for any status except DSM_OK.
    cdef int check(self, dsm_status status, object subject) except -1


cdef class TimedCall(Call):
    cdef uint64_t start
    cdef double limit

    cdef double passed(self) noexcept
    cdef uint32_t slice_ms(self) noexcept
    cdef bint done(self, dsm_status status, object subject) except -1
    cdef int again(self, dsm_status status, const dsm_fault *fault, object subject) except -1
