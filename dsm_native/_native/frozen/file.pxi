# Part of frozen.pyx: the images of frozen files (_values/frozen/file_format.py).
#
# An image is *plain* if the restricted reader of frozen/unpickling.py accepts all of its pickles.
# The flag for that selects this reader, so a false flag cannot make a read run code. It stays with
# each copy of the complete image. A copy of a part has no flag, and gets new pickles.

cdef extern from "os/os_heap.h" nogil:
    void dsm_os_heap_trim() noexcept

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
        open_buffers(image, &stored, True, False)
    return read_object(image, word, False)


cdef int read_pickles(Image image, const Row *row, WordMap seen, bint is_stream,
                      int depth) except -1:
    # Reads each pickle within a row. The items of a stream have no common rows.
    cdef uint64_t index, word
    cdef uint64_t *place
    cdef StoredObject stored
    cdef Row inner
    cdef View view
    if depth > NESTING_MAX + 1:
        fail("containers are nested too deeply")
    for index in range(row.count):
        if is_stream:
            seen.clear()
        if index & 0xFFF == 0xFFF:
            PyErr_CheckSignals()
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
            read_pickles(image, &inner, seen, False, depth + 1)
            if word & TAG_MASK >= DICT:
                view = read(image, word)
                if view.table.offset != inner.offset:
                    read_pickles(image, &view.table, seen, False, depth + 1)
    return 0


def encode_image(value):
    """Return the bytes of a new image."""
    cdef Writer writer = Writer()
    writer.build(value, NO_STREAM)
    return memoryview(writer.out.memory)[:writer.out.used]


def write_image(file, uint64_t start, value, stream=None, Image base=None):
    """Write an image at an offset of a `BuildFile`.

    With `stream`, the value is an iterable. All of `base` is copied, for the views that use it.
    Returns the length, and whether the image may hold a pickle.
    """
    cdef Writer writer = Writer(None, file, start)
    if base is not None:
        writer.start_from(base)
    writer.build(value, {None: NO_STREAM, dict: DICT, list: LIST, set: SET}[stream])
    return writer.out.used, writer.has_pickles


def check_plain(data, bint is_stream):
    """Raise ValueTypeError unless the new image of a container is plain."""
    cdef Image image = open_image(data, True)
    cdef View root = read_root(image)
    cdef WordMap seen = WordMap()
    image.flags |= PLAIN
    read_pickles(image, &root.row, seen, is_stream, 0)
    if root.word & TAG_MASK >= DICT and root.table.offset != root.row.offset:
        read_pickles(image, &root.table, seen, is_stream, 0)


def mark_plain(file, uint64_t start, data):
    """Set the flag of the image at an offset of a `BuildFile`, given the image's bytes."""
    cdef bytearray block = bytearray(data[:BLOCK_BYTES])
    cdef Header *header = <Header *><char *>block
    header.flags |= PLAIN
    header.checksum = dsm_hash64(header, HEADER_BYTES - 8, 0)
    cdef object checksum = hash_block(<uint8_t *>header, header.body_bytes, 0, header.seed)
    file.write(block[:HEADER_BYTES], start)
    file.write(checksum.to_bytes(8, "little"), start + header.body_bytes)


def trim_heap():
    """Return the free pages of the C heap to the kernel."""
    with nogil:
        dsm_os_heap_trim()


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
