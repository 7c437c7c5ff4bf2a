# Spools: memory files that hold the messages which are too large for a ring.
#
# A message is `bytes`, or a list of `bytes` and further buffers. Its large parts go into blocks
# (blocks.pyx) where possible. One process writes a spool, and only it knows which spans are in use,
# so a kill leaves nothing to repair. Other processes read the spans that it names to them. The
# caller serializes the calls on one object.
#
# The file is never mapped. System calls fill new pages twice as fast as page faults do, and they
# report a lack of memory as an error. Freed spans stay backed for reuse until `trim`.
from cpython.buffer cimport PyBUF_ANY_CONTIGUOUS, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_SetFromErrno
from cpython.mem cimport PyMem_Free, PyMem_RawFree, PyMem_RawMalloc, PyMem_Realloc
from dsm_native._native.mp.blocks cimport (
    IS_BYTES, SIZE_SHIFT, Block, describe_part, is_in_block, read_part, size_of,
)
from libc.string cimport memmove
from libcpp cimport bool as cbool


cdef extern from "os/os_memory_file.h" nogil:
    int dsm_os_memory_file_open() noexcept
    cbool dsm_os_memory_file_write(int file, uint64_t offset, const void *source,
                                   uint64_t size) noexcept
    cbool dsm_os_memory_file_discard(int file, uint64_t offset, uint64_t size) noexcept

cdef enum:
    HUGE_BYTES = 128 << 20  # a larger span is not worth retaining for reuse
    HUGE_SHARE = 4  # nor is one that exceeds this part of the free memory under a limit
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
        PyMem_Free(self.spans)

    cdef int occupy(self, const Span *span) except -1:
        cdef Py_ssize_t place = self.count
        cdef Span *grown
        if self.count == self.capacity:
            grown = <Span *>PyMem_Realloc(self.spans, (2 * self.count + 8) * sizeof(Span))
            if grown == NULL:
                raise MemoryError
            self.spans, self.capacity = grown, 2 * self.count + 8
        while place and self.spans[place - 1].offset > span.offset:
            self.spans[place] = self.spans[place - 1]
            place -= 1
        self.spans[place] = span[0]
        self.count += 1
        self.backed_end = max(self.backed_end, span.offset + span.size)
        return 0

    cdef int write(self, object message, Span *span, uint64_t ticket) except -1:
        # Stores the message in the first gap that is large enough, and sends its blocks.
        cdef Py_ssize_t index
        cdef uint64_t word
        cdef list parts = self.blocks.place(message, False)
        table = PyBytes_FromStringAndSize(NULL, len(parts) * sizeof(uint64_t))
        span[0] = Span(self.start, len(table), len(parts), len(table), ticket)
        for index in range(len(parts)):
            word = (<uint64_t *>PyBytes_AS_STRING(table))[index] = describe_part(parts[index])
            span.size += 0 if is_in_block(word) else size_of(word)
            span.total += size_of(word)
        for index in range(self.count):
            if span.offset + span.size <= self.spans[index].offset:
                break
            span.offset = self.spans[index].offset + self.spans[index].size
        self.occupy(span)
        cdef uint64_t offset = span.offset
        try:
            offset += write_buffer(self.descriptor, offset, table)
            for part in parts:
                if type(part) is not Block:
                    offset += write_buffer(self.descriptor, offset, part)
        except BaseException:
            self.free(span.offset)
            raise
        for part in parts:
            if type(part) is Block:
                (<Block>part).send(ticket)
        return 0

    cdef void free(self, uint64_t offset) noexcept:
        cdef Py_ssize_t index
        for index in range(self.count):
            if self.spans[index].offset == offset:
                self.count -= 1
                memmove(self.spans + index, self.spans + index + 1,
                        (self.count - index) * sizeof(Span))
                return

    cdef void trim(self) noexcept:
        # Returns the memory after the last span to the kernel.
        cdef uint64_t end = self.start
        if self.count:
            end = self.spans[self.count - 1].offset + self.spans[self.count - 1].size
        if end < self.backed_end:
            dsm_os_memory_file_discard(self.descriptor, end, self.backed_end - end)
            self.backed_end = end

    cdef object read(self, const Span *span, bint claims):
        # Returns the message, whose parts are private, and writable unless they were bytes. Only a
        # reader that `claims` its blocks can get loans, and it is the message's last one.
        cdef uint64_t index, size = span.parts * sizeof(uint64_t)
        cdef uint64_t offset = span.offset + size
        cdef list parts = []
        if span.parts == 1 and span.size == span.total:
            return read_part(self.descriptor, offset, (span.size - size) << SIZE_SHIFT | IS_BYTES)
        reuse_heap_blocks(span.total)  # as the standard pool's single buffer does
        table = read_part(self.descriptor, span.offset, size << SIZE_SHIFT | IS_BYTES)
        cdef const uint64_t *words = <const uint64_t *>PyBytes_AS_STRING(table)
        for index in range(span.parts):
            if not is_in_block(words[index]):
                parts.append(read_part(self.descriptor, offset, words[index]))
                offset += size_of(words[index])
            elif claims:
                block = self.blocks.expect(words[index])
                block.claim(span.ticket)
                parts.append(block.deliver(False))
            else:
                parts.append(self.blocks.copy_unclaimed(words[index]))
        return parts[0] if span.parts == 1 else parts

    cdef uint64_t measure(self, object message) except? 0:
        cdef uint64_t size = 0
        if type(message) is bytes:
            return len(<bytes>message)
        for part in <list?>message:
            size += size_of(describe_part(part))
        return size

    cdef void discard_if_huge(self, const Span *span) noexcept:
        # For the span's last reader, before the writer can reuse it.
        if span.size > HUGE_BYTES or self.blocks.lacks_memory(span.size, HUGE_SHARE):
            dsm_os_memory_file_discard(self.descriptor, span.offset, span.size)


cdef Py_ssize_t write_buffer(int descriptor, uint64_t offset, object buffer) except -1:
    cdef Py_buffer view
    PyObject_GetBuffer(buffer, &view, PyBUF_ANY_CONTIGUOUS)
    try:
        if not dsm_os_memory_file_write(descriptor, offset, view.buf, view.len):
            PyErr_SetFromErrno(OSError)
        return view.len
    finally:
        PyBuffer_Release(&view)
