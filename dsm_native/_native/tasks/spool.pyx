# Spools: memory files that hold the messages which are too large for a ring.
#
# A message is `bytes`, or a list of `bytes` and further buffers. One process writes a spool, and
# only it knows which blocks are in use, so a kill leaves nothing to repair. Other processes read
# the blocks that it names to them. The caller serializes the calls on one object.
#
# The file is never mapped. System calls fill new pages twice as fast as page faults do, and they
# report a lack of memory as an error. Freed blocks stay backed for reuse until `trim`.
from cpython.buffer cimport PyBUF_ANY_CONTIGUOUS, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_SetFromErrno
from cpython.mem cimport PyMem_Free, PyMem_RawFree, PyMem_RawMalloc, PyMem_Realloc
from libc.stdint cimport UINT64_MAX
from libc.string cimport memmove
from libcpp cimport bool as cbool


cdef extern from "os/os_memory_file.h" nogil:
    int dsm_os_memory_file_open() noexcept
    cbool dsm_os_memory_file_write(int file, uint64_t offset, const void *source,
                                   uint64_t size) noexcept
    cbool dsm_os_memory_file_read(int file, uint64_t offset, void *target, uint64_t size) noexcept
    void dsm_os_memory_file_discard(int file, uint64_t offset, uint64_t size) noexcept

cdef extern from "os/os_budget.h" nogil:
    ctypedef struct dsm_os_budget:
        uint64_t limit, free
    dsm_os_budget dsm_os_budget_read() noexcept

cdef enum:
    HUGE_BYTES = 128 << 20  # a larger block is not worth retaining for reuse
    HUGE_SHARE = 4  # nor is one that exceeds this part of the free memory under a limit
    CHECKED_BYTES_MIN = 8 << 20  # reading the budget would slow down smaller messages
    SPARE_BYTES = 8 << 20  # the program's code counts as free, but must stay in memory
    HEAP_BLOCK_BYTES_MAX = 32 << 20  # glibc always maps a larger block separately

cdef uint64_t heap_block_bytes = 128 << 10  # the largest size so far, from glibc's default


cpdef void reuse_heap_blocks(uint64_t size) noexcept:
    """Let glibc reuse freed blocks up to this size, instead of faulting their pages in again.

    It retains at most twice the largest block that was ever freed, unless the program has tuned it.
    """
    global heap_block_bytes
    if heap_block_bytes < size < HEAP_BLOCK_BYTES_MAX:
        heap_block_bytes = size
        PyMem_RawFree(PyMem_RawMalloc(size))


def open_memory_file():
    """Return the descriptor of a new, empty file in memory, which has no name."""
    cdef int descriptor = dsm_os_memory_file_open()
    if descriptor < 0:
        PyErr_SetFromErrno(OSError)
    return descriptor


cdef class Spool:
    """The part of a memory file from `start` on. The caller owns the descriptor."""

    def __cinit__(self, int descriptor, uint64_t start):
        self.descriptor = descriptor
        self.start = self.backed_end = start

    def __dealloc__(self):
        PyMem_Free(self.blocks)

    cdef int occupy(self, const Block *block) except -1:
        cdef Py_ssize_t place = self.count
        cdef Block *grown
        if self.count == self.capacity:
            grown = <Block *>PyMem_Realloc(self.blocks, (2 * self.count + 8) * sizeof(Block))
            if grown == NULL:
                raise MemoryError
            self.blocks, self.capacity = grown, 2 * self.count + 8
        while place and self.blocks[place - 1].offset > block.offset:
            self.blocks[place] = self.blocks[place - 1]
            place -= 1
        self.blocks[place] = block[0]
        self.count += 1
        self.backed_end = max(self.backed_end, block.offset + block.size)
        return 0

    cdef int write(self, object message, Block *block) except -1:
        # Stores the message in the first gap that is large enough.
        cdef Py_buffer view
        cdef Py_ssize_t index
        cdef list parts = [message] if type(message) is bytes else message
        table = PyBytes_FromStringAndSize(NULL, len(parts) * sizeof(uint64_t))
        block.offset, block.size, block.parts = self.start, len(table), len(parts)
        for index in range(len(parts)):
            part = parts[index]
            is_bytes = type(part.obj if type(part) is memoryview else part) is bytes
            PyObject_GetBuffer(part, &view, PyBUF_ANY_CONTIGUOUS)
            (<uint64_t *>PyBytes_AS_STRING(table))[index] = view.len << 1 | is_bytes
            block.size += view.len
            PyBuffer_Release(&view)
        for index in range(self.count):
            if block.offset + block.size <= self.blocks[index].offset:
                break
            block.offset = self.blocks[index].offset + self.blocks[index].size
        self.occupy(block)
        cdef uint64_t offset = block.offset
        try:
            offset += write_buffer(self.descriptor, offset, table)
            for part in parts:
                offset += write_buffer(self.descriptor, offset, part)
        except BaseException:
            self.free(block.offset)
            raise
        return 0

    cdef void free(self, uint64_t offset) noexcept:
        cdef Py_ssize_t index
        for index in range(self.count):
            if self.blocks[index].offset == offset:
                self.count -= 1
                memmove(self.blocks + index, self.blocks + index + 1,
                        (self.count - index) * sizeof(Block))
                return

    cdef void trim(self) noexcept:
        # Returns the memory after the last block to the kernel.
        cdef uint64_t end = self.start
        if self.count:
            end = self.blocks[self.count - 1].offset + self.blocks[self.count - 1].size
        if end < self.backed_end:
            dsm_os_memory_file_discard(self.descriptor, end, self.backed_end - end)
            self.backed_end = end

    cdef object read(self, const Block *block):
        # Returns a private copy of the message. A part is writable unless it was bytes.
        cdef uint64_t index, size = block.parts * sizeof(uint64_t)
        cdef uint64_t offset = block.offset + size
        if block.parts == 1:
            return read_part(self.descriptor, offset, block.size - size, True)
        reuse_heap_blocks(block.size)  # as the standard pool's single buffer does
        table = read_part(self.descriptor, block.offset, size, True)
        cdef const uint64_t *entries = <const uint64_t *>PyBytes_AS_STRING(table)
        parts = []
        for index in range(block.parts):
            size = entries[index] >> 1
            parts.append(read_part(self.descriptor, offset, size, entries[index] & 1))
            offset += size
        return parts

    cdef uint64_t measure(self, object message) except? 0:
        cdef Py_buffer view
        cdef uint64_t size = 0
        if type(message) is bytes:
            return len(<bytes>message)
        for part in <list?>message:
            PyObject_GetBuffer(part, &view, PyBUF_ANY_CONTIGUOUS)
            size += view.len
            PyBuffer_Release(&view)
        return size

    cdef bint lacks_memory(self, uint64_t size, uint64_t copies) noexcept:
        # Returns whether so many copies of a large message would exceed a memory limit.
        if size < CHECKED_BYTES_MIN or self.is_unlimited:
            return False
        cdef dsm_os_budget budget = dsm_os_budget_read()
        self.is_unlimited = budget.limit == UINT64_MAX
        return not self.is_unlimited and budget.free < copies * size + SPARE_BYTES

    cdef void discard_if_huge(self, const Block *block) noexcept:
        # For the block's last reader, before the writer can reuse it.
        if block.size > HUGE_BYTES or self.lacks_memory(block.size, HUGE_SHARE):
            dsm_os_memory_file_discard(self.descriptor, block.offset, block.size)


cdef Py_ssize_t write_buffer(int descriptor, uint64_t offset, object buffer) except -1:
    cdef Py_buffer view
    PyObject_GetBuffer(buffer, &view, PyBUF_ANY_CONTIGUOUS)
    try:
        if not dsm_os_memory_file_write(descriptor, offset, view.buf, view.len):
            PyErr_SetFromErrno(OSError)
        return view.len
    finally:
        PyBuffer_Release(&view)


cdef object read_part(int descriptor, uint64_t offset, uint64_t size, bint is_bytes):
    cdef object part
    cdef char *target
    if is_bytes:
        part = PyBytes_FromStringAndSize(NULL, size)
        target = PyBytes_AS_STRING(part)
    else:
        part = PyByteArray_FromStringAndSize(NULL, size)
        target = PyByteArray_AS_STRING(part)
    if not dsm_os_memory_file_read(descriptor, offset, target, size):
        PyErr_SetFromErrno(OSError)
    return part
