# The buffers of view.pyx over a value in shared memory.
from dsm_native._native.core cimport dsm_cluster, dsm_read, uint8_t, uint64_t


# Identifies one stored version. A key never gets the same version twice.
cdef struct Origin:
    const dsm_cluster *cluster
    const uint8_t *address
    uint64_t epoch, key_hash, version, length


cdef class PrivateBuffer:
    cdef uint8_t *start
    cdef Origin origin
    cdef object pinned  # unless each user has its own pin
    cdef object exemption  # None for a copy
    cdef uint64_t detachments  # at its creation
    cdef object __weakref__


cdef class PinnedBuffer:
    cdef dsm_cluster *cluster
    cdef dsm_read read
    cdef const uint8_t *start  # in the segment, or in `own`
    cdef Py_ssize_t length
    cdef PrivateBuffer own

    @staticmethod
    cdef PinnedBuffer of(dsm_cluster *cluster, const dsm_read *read)
    cdef int isolate(self) except -1


cdef void release_recent_views() noexcept
cdef void detach_views() noexcept
