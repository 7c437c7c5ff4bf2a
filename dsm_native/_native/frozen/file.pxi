# Part of frozen.pyx: the images of frozen files (_frozen/file_format.py).
#
# An image is *plain* if the restricted reader of _frozen/unpickling.py accepts all of its pickles.
# The flag for that selects this reader, so a false flag cannot make a read run code. It stays with
# each copy of the complete image. A copy of a part has no flag, and gets new pickles.

# Only some versions of numpy have the first three, and only some programs have the last.
cdef tuple RENAMED_MODULES = ("numpy._core", "numpy._core.multiarray", "numpy._core.numeric",
                              "__mp_main__")


cdef object unpickle_portably(Image image, const StoredObject *stored, bint is_private):
    cdef bytes stream = (image.base + stored.start)[:stored.length]
    cdef list buffers = None
    if stored.codec == CODEC_PICKLE_BUFFERS:
        buffers = open_buffers(image, stored, is_private)
        if is_private:
            buffers = [memoryview(bytearray(view)) for view in buffers]
    return resolve("frozen_pickles").load_pickle(stream, buffers, image.flags & PLAIN, image.path)


cdef object read_verified(Image image, uint64_t word):
    # Also verifies the elements of large arrays, which stay in place.
    cdef StoredObject stored
    open_object(image, word, &stored, True)
    if stored.codec == CODEC_PICKLE_BUFFERS:
        open_buffers(image, &stored, True)
    return read_object(image, word, False)


cdef int read_pickles(Image image, const Row *row, WordMap seen) except -1:
    # Reads each pickle within a row. The writer has limited the depth.
    cdef uint64_t index, word
    cdef uint64_t *place
    cdef StoredObject stored
    cdef Row inner
    cdef View view
    for index in range(row.count):
        word = row_word(image, row, index)
        if word & TAG_MASK == OBJECT:
            open_object(image, word, &stored, False)
            if stored.codec != CODEC_ARRAY:
                unpickle_portably(image, &stored, False)
        elif word & TAG_MASK >= TUPLE:
            open_row(image, word >> TAG_BITS, &inner)
            if inner.is_repeated:
                place = seen.find(word)
                if place[0]:
                    continue
                place[0] = 1
            read_pickles(image, &inner, seen)
            if word & TAG_MASK >= DICT:
                view = read(image, word)
                if view.table.offset != inner.offset:
                    read_pickles(image, &view.table, seen)
    return 0


def encode_image(value):
    """Return the bytes of a new image."""
    cdef Writer writer = Writer()
    writer.build(value, NO_STREAM)
    return memoryview(writer.out.memory)[:writer.out.used]


def mark_plain(data):
    """Mark the image of a container as plain, in a result of `encode_image`.

    Raises ValueTypeError and changes nothing if the image is not plain.
    """
    cdef Image image = open_image(data, True)
    cdef View root = read_root(image)
    cdef WordMap seen = WordMap()
    cdef Header *header = <Header *>image.base
    if image.memory.readonly:
        raise BufferError("cannot mark a read-only image")
    image.flags |= PLAIN
    read_pickles(image, &root.row, seen)
    if root.word & TAG_MASK >= DICT and root.table.offset != root.row.offset:
        read_pickles(image, &root.table, seen)
    header.flags = image.flags
    header.checksum = dsm_hash64(header, HEADER_BYTES - 8, 0)
    cdef uint64_t checksum = hash_block(image.base, image.length, 0, image.seed)
    memcpy(<uint8_t *>image.base + image.length, &checksum, 8)


def read_root(Image image not None):
    """Return the view of an image whose root must be a container."""
    if image.root & TAG_MASK < LIST:
        fail("the root is not a container", image.path)
    return read(image, image.root)


def hash_bytes(data, uint64_t seed=0):
    """Return the 64-bit XXH3 hash of a contiguous buffer."""
    cdef const Py_buffer *buffer
    cdef uint64_t code = 0
    with memoryview(data) as view:
        if not view.c_contiguous:
            raise BufferError("cannot hash a buffer that is not contiguous")
        buffer = PyMemoryView_GET_BUFFER(view)
        with nogil:
            code = dsm_hash64(buffer.buf, buffer.len, seed)
    return code
