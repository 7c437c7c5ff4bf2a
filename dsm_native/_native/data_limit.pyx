# Exempts copy-on-write mappings of shared data from `memory_limit` (_base/workers/memory_limit.py).
#
# Linux counts every private writable mapping toward RLIMIT_DATA, although its unwritten pages are
# shared. While a task's ceiling is in force, each such mapping therefore raises the ceiling by its
# own size. A limit that the user has set never changes. Any thread may use this module.
cimport cython
from libc.stdint cimport int64_t, uint64_t
from posix.resource cimport (
    RLIM_INFINITY, RLIMIT_AS, RLIMIT_DATA, getrlimit, rlimit, setrlimit,
)
from posix.unistd cimport _SC_PAGESIZE, sysconf

cdef enum:
    MARK = 0xD5D

CEILING_MARK = MARK  # every ceiling ends in this page offset, which `ulimit` cannot produce
cdef uint64_t PAGE_BYTES = sysconf(_SC_PAGESIZE)
cdef int64_t exempt_bytes = 0
cdef object changing = object()


cdef void add_exempt_bytes(int64_t change) noexcept:
    global exempt_bytes
    cdef rlimit limit
    with cython.critical_section(changing):
        exempt_bytes += change
        if getrlimit(RLIMIT_DATA, &limit) == 0 and limit.rlim_cur % PAGE_BYTES == MARK:
            limit.rlim_cur += change
            setrlimit(RLIMIT_DATA, &limit)  # it fails beyond the user's hard limit


@cython.final
cdef class Exemption:
    """Exempts one mapping. Create it before the mapping, and drop it after the unmapping."""

    cdef int64_t length

    def __cinit__(self, uint64_t length):
        self.length = length + -length % PAGE_BYTES
        add_exempt_bytes(self.length)

    def __dealloc__(self):
        add_exempt_bytes(-self.length)


def count_exempt_bytes():
    """Return the total size of the exempt mappings."""
    return exempt_bytes


def has_user_limit():
    """Return whether `ulimit -d` or `ulimit -v` charges this process for an unused mapping."""
    cdef rlimit data, addresses
    getrlimit(RLIMIT_DATA, &data)
    getrlimit(RLIMIT_AS, &addresses)
    return addresses.rlim_cur != RLIM_INFINITY or (
        data.rlim_cur != RLIM_INFINITY and data.rlim_cur % PAGE_BYTES != MARK)
