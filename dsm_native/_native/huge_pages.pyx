# Huge pages for shared memory outside a cluster, such as a memfd (csrc/os/os_linux_pages.c).
cimport cython
from cpython.buffer cimport PyBuffer_FillInfo
from cpython.exc cimport PyErr_SetFromErrno
from libc.stdint cimport uint8_t, uint64_t
from libcpp cimport bool as cbool
from posix.mman cimport MADV_RANDOM, madvise

from dsm_native._native.data_limit import Exemption
from dsm_native.exceptions import UsageError


cdef extern from "os/os.h" nogil:
    uint64_t dsm_os_huge_page_bytes() noexcept
    uint8_t *dsm_os_map(int descriptor, uint64_t offset, uint64_t length, cbool shared) noexcept
    void dsm_os_unmap(uint8_t *start, uint64_t length) noexcept
    cbool dsm_os_back_with_huge_pages(uint8_t *start, uint64_t length) noexcept
    void dsm_os_prefault(uint8_t *start, uint64_t length) noexcept


cdef enum:
    PAGE_BYTES_MIN = 4096

HUGE_PAGE_BYTES = dsm_os_huge_page_bytes()


@cython.no_gc_clear
cdef class SharedMapping:
    """A writable buffer over `length` bytes of a file, aligned for huge pages.

    It holds no descriptor, and is unmapped when its last view is dropped. Unless it is `shared`,
    its writes are private, and it is exempt from `memory_limit`.
    """

    cdef uint8_t *start
    cdef readonly uint64_t length
    cdef public object finalizer  # any object, which is released after the unmapping
    cdef object exemption
    cdef object __weakref__

    def __cinit__(self, int descriptor, uint64_t length, uint64_t offset=0, bint shared=True):
        if not shared:
            self.exemption = Exemption(length)
        self.start = dsm_os_map(descriptor, offset, length, shared)
        if self.start == NULL:
            PyErr_SetFromErrno(OSError)
        self.length = length

    def __dealloc__(self):
        if self.start != NULL:
            dsm_os_unmap(self.start, self.length)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyBuffer_FillInfo(buffer, self, self.start, <Py_ssize_t>self.length, 0, flags)

    @property
    def address(self):
        """The address of the first byte."""
        return <size_t>self.start

    def disable_readahead(self):
        """Have a page fault read only its own page from the disk."""
        madvise(self.start, self.length, MADV_RANDOM)

    def touch(self, uint64_t offset, uint64_t length):
        """Read each page of a range, so that later reads cause no page fault."""
        cdef uint64_t end = min(offset + length, self.length)
        cdef volatile uint8_t *start = self.start
        cdef uint8_t total = 0
        with nogil:
            while offset < end:
                total |= start[offset]
                offset += PAGE_BYTES_MIN

    def prefault(self, uint64_t offset, uint64_t length):
        """Back a range with huge pages where possible, and take its page faults in advance.

        The contents do not change. Check the available memory before this call, and reserve the
        range with `os.posix_fallocate` after it, because it can fail silently.

        Returns:
            False if the kernel refused a huge page.
        """
        cdef bint granted
        if offset > self.length or length > self.length - offset:
            raise UsageError(f"cannot prefault {length:,} bytes at offset {offset:,}: "
                             f"the mapping has {self.length:,}")
        with nogil:
            granted = dsm_os_back_with_huge_pages(self.start + offset, length)
            dsm_os_prefault(self.start + offset, length)
        return granted
