# Exposes a pinned value in shared memory as a read-only buffer, or as a copy-on-write buffer.
#
# The pin prevents reuse of the memory, and a reference keeps it mapped. The bytes therefore survive
# an overwrite, a delete, close() and the death of their node. Both are released when the last
# memoryview or ndarray is dropped.
from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_FillInfo
from dsm_native._native.core cimport (
    DSM_OK, dsm_cluster, dsm_cluster_forked, dsm_cluster_unref, dsm_cluster_ref, dsm_nodes_private,
    dsm_os_private_close, dsm_read, dsm_read_unpin, dsm_read_value, uint8_t,
)

cdef enum:
    MAPPED_BYTES_MIN = 1 << 22  # what is smaller is copied in less time than its pages are mapped


cdef class PinnedBuffer:
    """Read-only bytes of one object, shared with every process. Supports the buffer protocol."""

    @staticmethod
    cdef PinnedBuffer of(dsm_cluster *cluster, const dsm_read *read):
        cdef PinnedBuffer self = PinnedBuffer.__new__(PinnedBuffer)
        self.read = read[0]
        self.cluster = cluster
        self.length = <Py_ssize_t>read.header.value_bytes
        dsm_cluster_ref(cluster)
        return self

    def __dealloc__(self):
        if self.cluster != NULL:
            if not dsm_cluster_forked(self.cluster):  # else the pin is the parent's
                dsm_read_unpin(&self.cluster.space, &self.read)
            dsm_cluster_unref(self.cluster)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        if flags & PyBUF_WRITABLE:
            raise BufferError("views of objects are read-only; put() replaces the object")
        PyBuffer_FillInfo(buffer, self, <void *>dsm_read_value(&self.cluster.space, &self.read),
                          self.length, 1, flags)

    def __releasebuffer__(self, Py_buffer *buffer):
        pass


cdef class PrivateBuffer:
    """The bytes of a pinned value, for one process to write in. Supports the buffer protocol."""

    cdef PinnedBuffer pinned  # pages that were not written to are still the segment's
    cdef uint8_t *start

    def __dealloc__(self):
        if self.start != NULL:
            dsm_os_private_close(self.start, self.pinned.length)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyBuffer_FillInfo(buffer, self, self.start, self.pinned.length, 0, flags)


def private(view):
    """The bytes that a view shows, writable: a copy, or a mapping whose pages are copied by the
    first write to them. Nobody else sees what is written."""
    cdef PinnedBuffer pinned
    cdef PrivateBuffer own
    if type(view.obj) is PinnedBuffer and view.nbytes >= MAPPED_BYTES_MIN:
        pinned = view.obj
        own = PrivateBuffer.__new__(PrivateBuffer)
        own.pinned = pinned
        if dsm_nodes_private(&pinned.cluster.space, dsm_read_value(&pinned.cluster.space,
                             &pinned.read), pinned.length, &own.start) == DSM_OK:
            return memoryview(own)
    return memoryview(bytearray(view))
