# The PinnedBuffer class of view.pyx: a read-only buffer over a value in shared memory.
from dsm_native._native.core cimport dsm_cluster, dsm_read


cdef class PinnedBuffer:
    cdef dsm_cluster *cluster
    cdef dsm_read read
    cdef Py_ssize_t length

    @staticmethod
    cdef PinnedBuffer of(dsm_cluster *cluster, const dsm_read *read)
