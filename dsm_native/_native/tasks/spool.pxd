# The classes of spool.pyx.
from libc.stdint cimport uint64_t


# The place of a message in a spool. It starts with a table that has one word for each part: twice
# its length, plus 1 for a `bytes` object.
cdef struct Block:
    uint64_t offset, size, parts


cdef class Spool:
    cdef int descriptor
    cdef uint64_t start
    cdef uint64_t backed_end  # no memory is allocated from here on
    cdef Block *blocks        # in use, ordered by offset
    cdef Py_ssize_t count, capacity
    cdef bint is_unlimited    # the process is known to have no memory limit

    cdef int occupy(self, const Block *block) except -1
    cdef int write(self, object message, Block *block) except -1
    cdef void free(self, uint64_t offset) noexcept
    cdef void trim(self) noexcept
    cdef object read(self, const Block *block)
    cdef uint64_t measure(self, object message) except? 0
    cdef bint lacks_memory(self, uint64_t size, uint64_t copies) noexcept
    cdef void discard_if_huge(self, const Block *block) noexcept
