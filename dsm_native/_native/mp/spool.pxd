# The classes of spool.pyx.
from dsm_native._native.mp.blocks cimport Blocks
from libc.stdint cimport uint64_t


# The place of a message in a spool. It starts with a table that has the word of each part
# (blocks.pxd). The parts that have no block follow.
cdef struct Span:
    uint64_t offset, size, parts
    uint64_t total   # the size with its blocks
    uint64_t ticket  # of its blocks


cdef class Spool:
    cdef int descriptor
    cdef uint64_t start
    cdef uint64_t backed_end  # no memory is allocated from here on
    cdef Span *spans          # in use, ordered by offset
    cdef Py_ssize_t count, capacity
    cdef Blocks blocks        # the end of the queue sets it

    cdef int occupy(self, const Span *span) except -1
    cdef int write(self, object message, Span *span, uint64_t ticket) except -1
    cdef void free(self, uint64_t offset) noexcept
    cdef void trim(self) noexcept
    cdef object read(self, const Span *span, bint claims)
    cdef uint64_t measure(self, object message) except? 0
    cdef void discard_if_huge(self, const Span *span) noexcept
