# Part of frozen.pyx: lets a `Scratch` continue in a file (_values/frozen/build_files.py).
#
# All bytes of such a buffer stay readable at `base`, but only the last ones are in private memory.
# A change of an earlier byte waits until `settle`, which applies all changes in the file's order.

cdef extern from "os/os_window.h" nogil:
    uint8_t *dsm_os_window_open(int descriptor, uint64_t file_bytes, uint64_t size) noexcept
    void dsm_os_window_close(uint8_t *start, uint64_t size) noexcept
    void dsm_os_window_release(uint8_t *start, uint64_t file_bytes, bint is_random) noexcept
    void dsm_os_start_writeback(int descriptor, uint64_t offset, uint64_t size) noexcept


cdef int transfer(object method, const void *start, uint64_t size, uint64_t offset) except -1:
    # Reads or writes a file. A traceback may outlast the memory, so the view is released.
    with PyMemoryView_FromMemory(<char *>start, size, PyBUF_WRITE) as view:
        method(view, offset)
    return 0


@cython.final
@cython.internal
cdef class Window:
    cdef object file
    cdef uint64_t start  # the offset of the buffer in the file
    cdef uint64_t step  # the window moves by multiples of this
    cdef uint64_t written  # the bytes of the buffer that precede the window
    cdef uint8_t *area
    cdef uint64_t area_bytes, file_bytes
    cdef Sorter changes  # an offset, and the bits to set in that byte

    def __init__(self, file, uint64_t start, uint64_t step):
        self.file, self.start, self.step = file, start, step + (-step & (PIECE_BYTES - 1))

    def __dealloc__(self):
        self.close()

    cdef void close(self) noexcept:
        if self.area != NULL:
            dsm_os_window_close(self.area, self.area_bytes)
        self.area = NULL

    cdef int move(self, Scratch buffer, uint64_t needed) except -1:
        # Writes the complete steps, and extends the buffer to at least `needed` bytes.
        cdef uint64_t edge = (self.start + buffer.used) // self.step * self.step
        cdef int descriptor = self.file.fileno() if edge else -1
        if edge > self.file_bytes:
            self.write(buffer, edge - self.start)
            if self.file.is_durable:
                with nogil:
                    dsm_os_start_writeback(descriptor, self.file_bytes, edge - self.file_bytes)
            self.written, self.file_bytes = edge - self.start, edge
        cdef bytes rest = buffer.base[self.written:buffer.used]
        self.close()
        self.area_bytes = max(edge + self.step, self.start + needed) + PIECE_BYTES
        self.area = dsm_os_window_open(descriptor, edge, self.area_bytes)
        if self.area == NULL:
            number = errno
            self.file.fail(number)
        buffer.memory, buffer.base = None, self.area + self.start
        buffer.capacity = self.area_bytes - self.start
        memcpy(buffer.base + self.written, <char *>rest, len(rest))
        return 0

    cdef int write(self, Scratch buffer, uint64_t end) except -1:
        return transfer(self.file.write, buffer.base + self.written, end - self.written,
                        self.start + self.written)

    cdef void release(self, bint is_random) noexcept:
        # The pages that a pass has read would otherwise count as resident.
        if self.file_bytes:
            dsm_os_window_release(self.area, self.file_bytes, is_random)

    cdef int defer(self, uint64_t offset, uint8_t bits) except -1:
        if self.changes is None:
            self.changes = Sorter(self.file, 0)
        return self.changes.add(offset, bits)

    cdef int settle(self) except -1:
        cdef Sorter changes = self.changes
        cdef uint64_t first, size
        if changes is None:
            return 0
        cdef bytearray memory = bytearray(PIECE_BYTES)
        cdef uint8_t *piece = <uint8_t *><char *>memory
        changes.rewind()
        while changes.left:
            first = changes.head.key
            size = min(self.written - first, <uint64_t>PIECE_BYTES)
            transfer(self.file.read_into, piece, size, self.start + first)
            while changes.left and changes.head.key < first + size:
                piece[changes.head.key - first] |= <uint8_t>changes.head.value
                changes.advance()
            transfer(self.file.write, piece, size, self.start + first)
        self.changes = None
        self.release(False)
        return 0
