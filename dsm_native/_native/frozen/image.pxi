# Part of frozen.pyx: the header and checksums of an image, and checked access to its nodes.
#
# Every access goes through `span`, which checks the bounds. It also verifies each block of a stored
# image at its first use, so opening one takes constant time. A node refers only to earlier nodes,
# so no bytes can describe a cycle.

# The tag in the low bits of a word. The rest is a number, or from FLOAT on the offset of a node.
cdef enum:
    INTEGER, CONSTANT, FLOAT, TEXT, BYTES, LONG, OBJECT, SCALAR
    TUPLE, LIST, DICT, COUNTER, SET, FROZENSET, OTHER_DICT

cdef enum:
    TAG_BITS = 4
    TAG_MASK = 15
    FORMAT_VERSION = 1
    ATTRIBUTES_VERSION = 2  # adds OTHER_DICT, for a defaultdict or `attributes=True`
    HEADER_BYTES = 64
    BLOCK_BITS = 12
    BLOCK_BYTES = 4096
    PADDING_BYTES = 16  # after the last node, so that a word or a varint needs one bounds check
    SHORT_STRING_BYTES = 48  # copying a shorter string is cheaper than remembering it
    VERIFIED_OBJECT_BYTES = 1 << 16
    REPEATED = 8  # in the first byte of a row to which several words refer
    PLAIN = 1  # in the flags: only the restricted reader may load the image's pickles
    MARKS_MERGED = 2  # in the flags: the entry of each merged buffer says so (objects.pxi)

cdef struct Header:
    char magic[8]
    uint64_t version, body_bytes, seed, root, flags, unused, checksum

# An array of words of equal width.
cdef struct Row:
    uint64_t offset, first, count
    unsigned width
    bint is_repeated

cdef bytes MAGIC = b"DSMFROZE"
cdef bint separates_equal_arrays = False  # private.pxi


cdef int fail(str cause, str path=None) except -1:
    if path is not None:
        raise CorruptError(f"cannot read the frozen file {path!r}: {cause}; delete it, and build "
                           "or copy it again")
    raise CorruptError(f"cannot read the frozen value: {cause}; freeze or store it again")


cdef inline uint64_t load(const uint8_t *place) noexcept nogil:
    cdef uint64_t word
    memcpy(&word, place, 8)
    return word


cdef inline uint64_t count_blocks(uint64_t length) noexcept nogil:
    return (length + BLOCK_BYTES - 1) >> BLOCK_BITS


cdef inline uint64_t hash_block(const uint8_t *base, uint64_t length, uint64_t block,
                                uint64_t seed) noexcept nogil:
    cdef uint64_t start = block << BLOCK_BITS
    return dsm_hash64(base + start, min(length - start, <uint64_t>BLOCK_BYTES), seed + block)


@cython.final
@cython.no_gc
cdef class Image:
    """The bytes of a frozen value. Supports the buffer protocol, for reading."""

    cdef const uint8_t *base
    cdef uint64_t length, seed, root  # the length omits the checksums
    cdef uint8_t *verified  # a bit per block, or NULL if all are. A race only repeats a check.
    cdef uint64_t flags
    cdef readonly object memory
    cdef readonly str path  # of the frozen file that holds the image, or None
    cdef public object shared_copy  # of a stored image, once a task has needed one
    cdef public object shared_parts  # the copies of its large parts until then (images.py)
    cdef public object definitions  # on a node, keeps the classes of its items alive
    cdef public object reference  # pickles as this image, given `by_path` (path_references.py)
    cdef public object script_names  # those in its pickles, once they are known (images.py)
    cdef set fetched  # the offsets of requested arrays, or None with readahead (fetching.pxi)
    cdef ShapeCache shapes
    cdef object private_memory  # to which `base` points instead of `memory` (private.pxi)
    cdef bint is_changed  # whether a check has found a private write
    cdef object __weakref__

    def __cinit__(self):
        self.shapes = ShapeCache.__new__(ShapeCache)

    @property
    def is_plain(self):
        """Whether a read runs no code from the image."""
        return self.flags & PLAIN != 0

    def __dealloc__(self):
        free(self.verified)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyBuffer_FillInfo(buffer, self, <void *>self.base, len(self.memory), 1, flags)

    def verify(self):
        """Raise CorruptError unless every checksum matches."""
        cdef uint64_t block, fetched = 0
        for block in range(count_blocks(self.length)):
            if self.fetched is not None and block >= fetched:
                fetched = fetch_blocks(self, block, count_blocks(self.length))
            self.verify_block(block)
            if block & 0xFFF == 0xFFF:
                PyErr_CheckSignals()

    def dsm_make_writable(self, part):
        """Return a private view of the same bytes for a tensor (containers.py)."""
        return resolve("frozen_images").map_privately(self, part)

    cdef int verify_block(self, uint64_t block) except -1:
        cdef uint64_t checksum = load(self.base + self.length + 8 * block)
        if hash_block(self.base, self.length, block, self.seed) != checksum:
            if not is_original_intact(self, block, checksum):
                fail(f"block {block} does not match its checksum", self.path)
            self.is_changed = True
        return 0

    cdef int verify_range(self, uint64_t start, uint64_t end) except -1:
        cdef uint64_t block, fetched = 0
        for block in range(start >> BLOCK_BITS, count_blocks(end)):
            if not self.verified[block >> 3] & 1 << (block & 7):
                if self.fetched is not None and block >= fetched:
                    fetched = fetch_blocks(self, block, count_blocks(end))
                self.verify_block(block)
                self.verified[block >> 3] |= 1 << (block & 7)
        return 0


def open_image(data, bint is_trusted, str path=None, bint has_readahead=True):
    """Return the image in a buffer that never changes. Reads of a trusted one skip checksums."""
    cdef Image image = Image.__new__(Image)
    cdef Header header
    image.memory = memoryview(data).cast("B")
    image.base = <const uint8_t *>PyMemoryView_GET_BUFFER(image.memory).buf
    cdef uint64_t size = len(image.memory)
    if size < HEADER_BYTES:
        fail("the header is incomplete", path)
    memcpy(&header, image.base, HEADER_BYTES)
    if header.magic[:8] != MAGIC or header.checksum != dsm_hash64(&header, HEADER_BYTES - 8, 0):
        fail("the header is corrupt", path)
    if not FORMAT_VERSION <= header.version <= ATTRIBUTES_VERSION:
        name = "value" if path is None else f"file {path!r}"
        raise NewerFormatError(f"cannot read the frozen {name}: it has format {header.version}, and"
                               f" this version reads up to {ATTRIBUTES_VERSION}; upgrade "
                               "dsm_native")
    if header.body_bytes > size or size != header.body_bytes + 8 * count_blocks(header.body_bytes):
        fail("the length differs from that in the header", path)
    image.length, image.seed, image.root = header.body_bytes, header.seed, header.root
    image.flags, image.path = header.flags, path
    if not has_readahead:
        image.fetched = set()
    if not is_trusted:
        image.verified = <uint8_t *>calloc((count_blocks(image.length) >> 3) + 1, 1)
        if image.verified == NULL:
            raise MemoryError()
    return image


cdef inline int check_bounds(Image image, uint64_t offset, uint64_t length) except -1:
    if offset > image.length or length > image.length - offset:
        fail("a part is outside its bounds", image.path)
    return 0


cdef inline const uint8_t *span(Image image, uint64_t offset, uint64_t length) except NULL:
    check_bounds(image, offset, length)
    if image.verified != NULL:
        image.verify_range(offset, offset + length)
    return image.base + offset


cdef inline int64_t read_varint(Image image, uint64_t *offset) except -1:
    cdef const uint8_t *data = span(image, offset[0], 8)
    cdef uint64_t number = 0
    cdef unsigned index
    for index in range(8):
        number |= <uint64_t>(data[index] & 127) << 7 * index
        if data[index] < 128:
            offset[0] += index + 1
            return number
    return fail("a length has no end", image.path)


cdef inline const char *read_string(Image image, uint64_t word, uint64_t *length) except NULL:
    cdef uint64_t offset = word >> TAG_BITS
    length[0] = read_varint(image, &offset)
    return <const char *>span(image, offset, length[0])


cdef inline int open_row(Image image, uint64_t offset, Row *row) except -1:
    row.offset = row.first = offset
    cdef uint64_t head = read_varint(image, &row.first)
    row.count, row.width, row.is_repeated = head >> 4, (head & 7) + 1, head & REPEATED
    return check_bounds(image, row.first, row.count * row.width)


cdef inline uint64_t row_end(const Row *row) noexcept:
    return row.first + row.count * row.width


cdef inline uint64_t row_word(Image image, const Row *row, uint64_t index) except? 15:
    # A stored word has the distance back from its row. The result has the offset.
    cdef unsigned unused = 64 - 8 * row.width
    cdef uint64_t word = load(span(image, row.first + index * row.width, 8))
    word = <uint64_t>(<int64_t>(word << unused) >> unused)
    if word & TAG_MASK < FLOAT:
        return word
    if (word >> TAG_BITS) - 1 >= row.offset:
        fail("a part does not precede its container", image.path)
    return (row.offset - (word >> TAG_BITS)) << TAG_BITS | word & TAG_MASK


cdef inline int open_keys(Image image, const Row *values, Row *keys) except -1:
    # The values of a dict are followed by the offset of its key table.
    cdef uint64_t offset = row_end(values)
    open_row(image, read_varint(image, &offset), keys)
    if keys.offset >= values.offset or keys.count != values.count:
        fail("the keys of a dict do not match its values", image.path)
    return 0


# A value of the codec.
cdef struct StoredObject:
    uint64_t node, start, length
    uint8_t codec


cdef inline uint64_t align_elements(uint64_t offset, uint64_t length) noexcept:
    cdef uint64_t mask = 15 if length < 1024 else 63
    return (offset + mask) & ~mask


cdef int open_object(Image image, uint64_t word, StoredObject *stored, bint is_copied) except -1:
    # As in `Region.view`, the elements of a large array are verified only when they are copied.
    cdef uint64_t offset = word >> TAG_BITS, verified
    cdef const uint8_t *head
    if separates_equal_arrays and image.private_memory is None:
        leave_common_mapping(image)
    stored.node = offset
    stored.codec = <uint8_t>read_varint(image, &offset)
    stored.length = read_varint(image, &offset)
    stored.start = align_elements(offset, stored.length) if stored.codec == CODEC_ARRAY else offset
    if not CODEC_ARRAY <= stored.codec <= CODEC_PICKLE_BUFFERS or stored.length < 4:
        fail("an object has no valid encoding", image.path)
    check_bounds(image, stored.start, stored.length)
    head = span(image, stored.start, 16)
    if is_copied or stored.codec != CODEC_ARRAY or stored.length <= VERIFIED_OBJECT_BYTES:
        verified = stored.length
    else:
        verified = 4 + 8 * head[0] + (head[2] | head[3] << 8)
        fetch_elements(image, stored.start, stored.length)
    span(image, stored.start, verified)
    if stored.codec != CODEC_ARRAY and (head[0] != 0x80 or head[stored.length - 1] != c'.'):
        fail("an object is not a pickle", image.path)
    return 0


cdef list open_buffers(Image image, const StoredObject *stored, bint is_copied,
                       bint separates=True):
    # Returns read-only views of the buffers of a pickle. Without `separates`, all are in the image.
    cdef uint64_t offset = stored.start + stored.length, start, length
    cdef list buffers = []
    memory = memoryview(image)
    for _ in range(read_varint(image, &offset)):
        start = read_varint(image, &offset)
        length = read_varint(image, &offset)
        if start + length > stored.start:
            fail("a buffer does not precede its object", image.path)
        if is_copied or length <= VERIFIED_OBJECT_BYTES:
            span(image, start, length)
        else:
            fetch_elements(image, start, length)
        view = memory[start:start + length]
        is_merged = length and image.base[offset - 1] == 0
        buffers.append(separate_buffer(image, view) if separates and is_merged else view)
    if separates and not image.flags & MARKS_MERGED:
        separate_repeats(image, stored, buffers)
    return buffers
