# Part of frozen.pyx: writes to the arrays of an image.
#
# PyTorch and `np.add.at` write to read-only arrays. Every image is mapped copy-on-write, so such a
# write is no corruption. It does not reach an equal array either, because each read of a merged
# buffer (objects.pxi) gets private memory with the original bytes.


def separate_equal_arrays():
    """Give each later view of a stored container in this process its own arrays."""
    global separates_equal_arrays
    separates_equal_arrays = True


cdef int leave_common_mapping(Image image) except -1:
    # Other views of a stored image have the same mapping. It stays valid for earlier results.
    if type(image.memory.obj) is PinnedBuffer:
        memory = resolve("frozen_images").map_stored(image.memory)
        with cython.critical_section(image):
            if image.private_memory is None:
                image.private_memory, image.base = memory, get_address(memory)
    return 0


@cython.final
@cython.internal
cdef class RepeatBuffer:
    """Presents the private memory of one read as read-only, as an image does."""

    cdef object memory

    def __init__(self, memory):
        self.memory = memoryview(memory)

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        PyBuffer_FillInfo(buffer, self, <void *>get_address(self.memory), len(self.memory), 1,
                          flags)

    def dsm_make_writable(self, part):
        """Return a writable view of the same bytes for a tensor (containers.py)."""
        view = memoryview(part)
        return self.memory[get_address(view) - get_address(self.memory):][:len(view)]


cdef object separate_buffer(Image image, object view):
    return memoryview(RepeatBuffer(resolve("frozen_images").open_repeat(image, view)))


cdef int separate_repeats(Image image, const StoredObject *stored, list buffers) except -1:
    # Before 0.10, all equal buffers were merged, without a mark. Those that were written for an
    # object directly precede its node. Any other one belongs to an earlier object. So does that of
    # a large array, which otherwise is no pickle.
    cdef const char *stream = <const char *>image.base + stored.start
    cdef bint is_array = stored.length > 18 and memcmp(stream + 13, b"numpy", 5) == 0
    cdef uint64_t end = stored.node, start, length, following = 0
    cdef bint is_last = True
    for index in reversed(range(len(buffers))):
        view = buffers[index]
        if type(view.obj) is RepeatBuffer:  # a new part of an old image
            continue
        start, length = get_address(view) - image.base, len(view)
        if (end == (start + length if is_last else align_elements(start + length, following))
                and not (is_array and length >= SHARED_ARRAY_BYTES_MIN)):
            end, following, is_last = start, length, False
        elif length >= SHARED_BUFFER_BYTES_MIN:
            buffers[index] = separate_buffer(image, view)
    return 0


cdef bint is_original_intact(Image image, uint64_t block, uint64_t checksum) except -1:
    # Whether a block that fails its checksum was changed only in this process.
    cdef uint64_t start = block << BLOCK_BITS
    cdef uint64_t length = min(image.length - start, <uint64_t>BLOCK_BYTES)
    cdef bytes data = resolve("frozen_images").read_original(image.memory[start:start + length])
    return dsm_hash64(<const char *>data, len(data), image.seed + block) == checksum


cdef object copy_changed(Image image):
    # Returns the bytes of a verified image, with checksums that cover the private writes.
    cdef bytearray data = bytearray(image)
    cdef uint8_t *base = <uint8_t *><char *>data
    cdef uint64_t block, checksum
    for block in range(count_blocks(image.length)):
        checksum = hash_block(base, image.length, block, image.seed)
        memcpy(base + image.length + 8 * block, &checksum, 8)
    return memoryview(data).toreadonly()
