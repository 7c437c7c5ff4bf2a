# The registration of one named semaphore with an array: a binding of csrc/array/array_notifier.h.
cimport cython

from dsm_native._native.arrays.array cimport ArrayMap, dsm_array
from dsm_native._native.core cimport (
    DSM_LOCK_SLICE_MS, DSM_OK, DSM_RETRY, dsm_call, dsm_call_make, dsm_cluster, dsm_cluster_ref,
    dsm_cluster_unref, dsm_status,
)
from dsm_native._native.waiting cimport TimedCall
from posix.unistd cimport getpid


cdef extern from "array/array_notifier.h" nogil:
    ctypedef struct dsm_os_segment:
        pass
    ctypedef struct dsm_array_notifier:
        dsm_os_segment file
        char file_name[128]
    dsm_status dsm_array_notifier_open(dsm_call *call, const dsm_array *array,
                                       dsm_array_notifier *out) noexcept
    void dsm_array_notifier_close(dsm_call *call, dsm_array_notifier *notifier) noexcept
    void dsm_os_segment_close(dsm_os_segment *segment) noexcept


@cython.final
cdef class Registration:
    """Keeps a named semaphore registered with an array until it is closed or collected."""

    cdef dsm_array_notifier notifier
    cdef dsm_cluster *cluster  # NULL unless the registration is open
    cdef long pid

    @property
    def name(self):
        """The name of the semaphore, as sem_open takes it."""
        return self.notifier.file_name.decode().replace("/sem.", "/", 1)

    @cython.critical_section
    cdef void release(self) noexcept:
        cdef dsm_cluster *cluster = self.cluster
        cdef dsm_call call
        if cluster == NULL:
            return
        self.cluster = NULL
        call = dsm_call_make(&cluster.space, DSM_LOCK_SLICE_MS)
        if getpid() == self.pid:
            with nogil:
                dsm_array_notifier_close(&call, &self.notifier)
        else:
            dsm_os_segment_close(&self.notifier.file)
        dsm_cluster_unref(cluster)

    def close(self):
        """Remove the semaphore's name. In a forked child, only drop the inherited reference."""
        self.release()

    def __dealloc__(self):
        self.release()


def register_notifier(ArrayMap mapping not None):
    """Create a semaphore for the array. Return None if the mapping is outdated."""
    cdef Registration registration = Registration.__new__(Registration)
    cdef TimedCall timed_call = TimedCall(mapping.handle)
    cdef dsm_status status
    while True:
        with nogil:
            status = dsm_array_notifier_open(&timed_call.raw, &mapping.array,
                                             &registration.notifier)
        if status == DSM_OK:
            registration.cluster, registration.pid = mapping.cluster, getpid()
            dsm_cluster_ref(mapping.cluster)
            return registration
        if status == DSM_RETRY:
            return None
        timed_call.done(status, mapping.name)
