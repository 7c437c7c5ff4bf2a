# Part of frozen.pyx: the private memory in which a writer builds an image.

cdef enum:
    MAPPED_BYTES_MIN = 1 << 18
    UNCHECKED_BYTES_MAX = 1 << 23  # the fixed buffers of a file's writer displace cached pages
    HUGE_PAGE_BYTES = 1 << 21
    MAP_ENTRIES_MIN = 32
    PIECE_BYTES = 1 << 16  # a multiple of every page size


cdef int check_memory(uint64_t size) except -1:
    # The kernel would grant the memory, and kill a process when it is used.
    if read_available_bytes(2 * size) < size + min(size, 1 << 25):
        raise MemoryError("cannot freeze the value: it exceeds the available memory; freeze less")
    return 0


cdef inline unsigned encode_varint(uint8_t *place, uint64_t number) noexcept:
    # Returns the length.
    cdef unsigned index = 0
    while number >= 128:
        place[index] = <uint8_t>(number | 128)
        index += 1
        number >>= 7
    place[index] = <uint8_t>number
    return index + 1


@cython.final
@cython.internal
cdef class Scratch:
    """A growing buffer of zeros. A large one is a mapping, which grows without a copy."""

    cdef object memory
    cdef uint8_t *base
    cdef uint64_t used, capacity
    cdef Window window  # if the buffer continues in a file

    cdef inline uint8_t *reserve(self, uint64_t size) except NULL:
        # Returns the first unused byte. Earlier pointers become invalid.
        if self.used + size + PADDING_BYTES > self.capacity:
            self.grow(self.used + size + PADDING_BYTES)
        return self.base + self.used

    cdef int grow(self, uint64_t needed) except -1:
        cdef uint64_t size = needed + min(needed + 512, <uint64_t>1 << 24)
        previous = self.memory
        if self.window is not None and size >= PIECE_BYTES:
            return self.window.move(self, needed)
        if size < MAPPED_BYTES_MIN:
            self.memory = bytearray(size)
        else:
            size += -size & (HUGE_PAGE_BYTES - 1)
            if size > UNCHECKED_BYTES_MAX:
                check_memory(size - self.capacity)
            self.remap(size)
        with memoryview(self.memory) as view:
            if self.memory is not previous and self.used:
                memcpy(PyMemoryView_GET_BUFFER(view).buf, self.base, self.used)
            self.base, self.capacity = <uint8_t *>PyMemoryView_GET_BUFFER(view).buf, size
        return 0

    cdef int remap(self, uint64_t size) except -1:
        try:
            if type(self.memory) is mmap.mmap:
                self.memory.resize(size)
            else:
                self.memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
        except OSError as error:
            raise MemoryError(f"cannot freeze the value: {error}; freeze less") from None
        if size > HUGE_PAGE_BYTES:
            try:
                self.memory.madvise(mmap.MADV_HUGEPAGE)
            except (OSError, AttributeError):
                pass  # small pages are only slower
        return 0

    cdef inline int append(self, const void *data, uint64_t size) except -1:
        while size > PIECE_BYTES and self.window is not None:
            memcpy(self.reserve(PIECE_BYTES), data, PIECE_BYTES)
            self.used += PIECE_BYTES
            data, size = <const uint8_t *>data + PIECE_BYTES, size - PIECE_BYTES
        memcpy(self.reserve(size), data, size)
        self.used += size
        return 0

    cdef inline int skip_to(self, uint64_t offset) except -1:
        self.reserve(offset - self.used)
        self.used = offset
        return 0

    cdef inline int set_bits(self, uint64_t offset, const void *bits, uint64_t size) except -1:
        # The only way to change used bytes that may be in a file.
        cdef uint64_t index
        for index in range(size):
            if self.window is not None and offset + index < self.window.written:
                self.window.defer(offset + index, (<const uint8_t *>bits)[index])
            else:
                self.base[offset + index] |= (<const uint8_t *>bits)[index]
        return 0

    cdef inline int push(self, uint64_t word) except -1:
        return self.append(&word, 8)

    cdef inline int append_varint(self, uint64_t number) except -1:
        cdef uint8_t *place = self.reserve(10)
        self.used += encode_varint(place, number)
        return 0


@cython.final
@cython.internal
cdef class WordMap:
    """Maps nonzero words to words, without an object per entry."""

    cdef Scratch entries
    cdef uint64_t count, capacity

    cdef inline uint64_t *probe(self, uint64_t key) noexcept:
        cdef uint64_t *pairs = <uint64_t *>self.entries.base
        cdef uint64_t place = key * <uint64_t>0x9E3779B97F4A7C15ULL
        place >>= count_leading_zeros(self.capacity) + 1
        while pairs[2 * place] != 0 and pairs[2 * place] != key:
            place = (place + 1) & (self.capacity - 1)
        return pairs + 2 * place

    cdef inline uint64_t *find(self, uint64_t key) except NULL:
        # Returns the place of the value, which starts as 0. The next call may move it.
        if 4 * self.count >= 3 * self.capacity:
            self.grow()
        cdef uint64_t *pair = self.probe(key)
        self.count += pair[0] == 0
        pair[0] = key
        return pair + 1

    cdef inline uint64_t get(self, uint64_t key) noexcept:
        # Returns the value, or 0.
        return self.probe(key)[1] if self.count else 0

    cdef int grow(self) except -1:
        cdef Scratch previous = self.entries, larger = Scratch.__new__(Scratch)
        cdef uint64_t old_capacity = self.capacity, index
        cdef uint64_t capacity = max(2 * old_capacity, <uint64_t>MAP_ENTRIES_MIN)
        larger.reserve(16 * capacity)
        self.entries, self.capacity = larger, capacity
        for index in range(old_capacity):
            if load(previous.base + 16 * index):
                memcpy(self.probe(load(previous.base + 16 * index)), previous.base + 16 * index, 16)
        return 0

    cdef inline void clear(self) noexcept:
        if self.capacity > MAP_ENTRIES_MIN:
            self.capacity = 0
        self.reset()

    cdef inline void reset(self) noexcept:
        # Unlike `clear`, this retains a large capacity.
        if self.count:
            memset(self.entries.base, 0, 16 * self.capacity)
        self.count = 0
