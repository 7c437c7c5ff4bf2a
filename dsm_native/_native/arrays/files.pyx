# The native parts of arrays/memory_files.py.
from cpython.buffer cimport PyBUF_STRIDES, PyBuffer_Release, PyObject_GetBuffer
from cpython.exc cimport PyErr_SetFromErrno
from libc.stdint cimport uint64_t
from posix.stat cimport fstat, struct_stat
from posix.unistd cimport close


cdef extern from "os/os_linux_memory.h" nogil:
    uint64_t dsm_os_linux_memory_available(uint64_t wanted) noexcept


cdef class OwnedDescriptor:
    """Closes a descriptor when it is freed, without Python code, in which Ctrl-C would be lost.

    A daemon may have closed all descriptors and reused the number. It then stays open.
    """

    cdef readonly int number
    cdef struct_stat file

    def __cinit__(self, int number):
        self.number = number
        if fstat(number, &self.file) < 0:
            PyErr_SetFromErrno(OSError)

    def __dealloc__(self):
        cdef struct_stat now
        if fstat(self.number, &now) == 0 and (
                now.st_ino == self.file.st_ino and now.st_dev == self.file.st_dev):
            close(self.number)


def find_address(array):
    """Return the address of the first element of a buffer with any strides and element type."""
    cdef Py_buffer view
    PyObject_GetBuffer(array, &view, PyBUF_STRIDES)
    PyBuffer_Release(&view)
    return <size_t>view.buf


def read_available_bytes(uint64_t wanted):
    """Return the free memory of the machine and control groups. It is exact below `wanted`."""
    return dsm_os_linux_memory_available(wanted)
