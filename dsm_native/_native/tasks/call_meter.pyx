# Counts and times the calls of a function in a record that other processes read (scale/_meters.py).
#
# One thread writes a record. If its process is killed during a call, `running_since` stays set.
cimport cython
from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.object cimport PyObject_Call
from dsm_native._native.core cimport dsm_os_monotonic_ns, uint64_t
from libc.string cimport memcpy

cdef enum:
    NAME_BYTES = 64

cdef struct Record:
    uint64_t calls
    uint64_t running_ns
    uint64_t running_since  # 0 between two calls
    uint64_t slowest_ns
    char running_name[NAME_BYTES]
    char slowest_name[NAME_BYTES]

RECORD_FORMAT = f"4Q{NAME_BYTES}s{NAME_BYTES}s"


@cython.final
cdef class Metered:
    """Calls `function`, and updates the record at the start of `memory`."""

    cdef Py_buffer view
    cdef object function
    cdef bytes name

    def __cinit__(self, memory, function, bytes name not None):
        PyObject_GetBuffer(memory, &self.view, PyBUF_WRITABLE)
        if <size_t>self.view.len < sizeof(Record):
            raise ValueError("cannot meter a function: the memory is smaller than a record")
        self.function, self.name = function, name.ljust(NAME_BYTES, b"\0")

    def __dealloc__(self):
        PyBuffer_Release(&self.view)

    def __call__(self, /, *args, **kwargs):
        cdef Record *record = <Record *>self.view.buf
        cdef uint64_t spent, start = dsm_os_monotonic_ns()
        memcpy(record.running_name, <char *>self.name, NAME_BYTES)
        record.calls += 1
        record.running_since = start
        try:
            return PyObject_Call(self.function, args, kwargs)
        finally:
            spent = dsm_os_monotonic_ns() - start
            record.running_since = 0
            record.running_ns += spent
            if spent > record.slowest_ns:
                memcpy(record.slowest_name, <char *>self.name, NAME_BYTES)
                record.slowest_ns = spent
