# Part of frozen.pyx: writes the objects that the codec encodes.
#
# Each object has its own pickle, so that it can be read alone. The buffers are outside the pickle,
# and equal ones are stored once. A reader that needs a writable buffer must thus create its own.

cdef enum:
    SHARED_BUFFER_BYTES_MIN = 128
    SHARED_ARRAY_BYTES_MIN = 1 << 16  # for an array outside an instance
    STREAMED_BUFFERS_MAX = 1 << 16  # that a stream to a file remembers


cdef inline const uint8_t *get_address(object view) noexcept:
    return <const uint8_t *>PyMemoryView_GET_BUFFER(view).buf


cdef inline bytes get_head(list parts, uint8_t codec):
    # Returns the pickle, or the header of an array.
    return parts[codec == CODEC_PICKLE_BUFFERS]


cdef tuple encode_read_only(object value):
    parts, codec = encode_object(value, True)
    if codec != CODEC_ARRAY and has_any(get_head(parts, codec), (b"rebuild_writable",)):
        return encode_object(resolve("frozen_images").sort_matrices(value), True)
    return parts, codec


@cython.final
@cython.internal
cdef class ObjectWriter:
    cdef Scratch out
    cdef WordMap offsets  # of the buffers, by the hash of their bytes
    cdef dict repeats  # (address, length) -> offset, so that a frequent buffer is not read again
    cdef dict sources  # offset -> the view that keeps that address valid
    cdef bint has_pickles

    def __init__(self, Scratch out):
        self.out, self.offsets, self.repeats, self.sources = out, WordMap(), {}, {}

    cdef inline void forget_identities(self) noexcept:
        if self.offsets.count > STREAMED_BUFFERS_MAX and self.out.window is not None:
            self.offsets.clear()
        if self.repeats:
            self.repeats.clear()
            self.sources.clear()

    cdef uint64_t write(self, object value, list parts, uint8_t codec) except 0:
        cdef bytes head = get_head(parts, codec)
        if codec == CODEC_ARRAY:
            return self.write_array(value, head, memoryview(parts[1]))
        return self.write_pickle(head, len(head), parts[3::2])  # the other parts are padding

    cdef uint64_t copy(self, Image image, uint64_t word) except 0:
        cdef StoredObject stored
        open_object(image, word, &stored, True)
        if stored.codec == CODEC_PICKLE_BUFFERS:
            return self.write_pickle(image.base + stored.start, stored.length,
                                     open_buffers(image, &stored, True))
        word = self.start_node(stored.codec, stored.length)
        self.out.append(image.base + stored.start, stored.length)
        return word

    cdef uint64_t write_array(self, object array, bytes head, object elements) except 0:
        cdef uint64_t *known = NULL
        if len(elements) >= SHARED_ARRAY_BYTES_MIN:
            known = self.find_equal(elements)
            if known[0]:  # only a pickle can refer to elements elsewhere
                parts = pickled_parts(array, None)
                if len(parts) > 1:
                    return self.write(array, parts, CODEC_PICKLE_BUFFERS)
        cdef uint64_t word = self.start_node(CODEC_ARRAY, len(head) + len(elements))
        self.out.append(<char *>head, len(head))
        if known != NULL:
            known[0] = self.out.used
        self.out.append(get_address(elements), len(elements))
        return word

    cdef uint64_t write_pickle(self, const uint8_t *data, uint64_t length, list buffers) except 0:
        cdef list offsets = [self.write_buffer(view) for view in buffers]
        cdef uint8_t codec = CODEC_PICKLE_BUFFERS if buffers else CODEC_PICKLE
        cdef uint64_t word = self.start_node(codec, length)
        self.out.append(data, length)
        if buffers:
            self.out.append_varint(len(buffers))
            for offset, view in zip(offsets, buffers):
                self.out.append_varint(offset)
                self.out.append_varint(len(view))
        return word

    cdef uint64_t start_node(self, uint8_t codec, uint64_t length) except 0:
        cdef uint64_t start = self.out.used
        self.out.append_varint(codec)
        self.out.append_varint(length)
        if codec == CODEC_ARRAY:
            self.align(length)
        else:
            self.has_pickles = True
        return start << TAG_BITS | OBJECT

    cdef inline int align(self, uint64_t length) except -1:
        return self.out.skip_to(align_elements(self.out.used, length))

    cdef uint64_t write_buffer(self, object view) except 0:
        # Returns the offset.
        cdef uint64_t length = len(view)
        cdef uint64_t *known = NULL
        if length >= SHARED_BUFFER_BYTES_MIN:
            identity = <uint64_t>get_address(view), length
            if identity in self.repeats:
                return self.repeats[identity]
            PyErr_CheckSignals()
            known = self.find_equal(view)
            if known[0]:
                if known[0] not in self.sources:
                    self.repeats[identity], self.sources[known[0]] = known[0], view
                return known[0]
        self.align(length)
        if known != NULL:
            known[0] = self.out.used
        if length:
            self.out.append(get_address(view), length)
        return self.out.used - length

    cdef uint64_t *find_equal(self, object view) except NULL:
        # Returns the place of the offset of equal bytes. After 0, the caller must set it.
        cdef uint64_t length = len(view)
        cdef uint64_t *known = self.offsets.find(dsm_hash64(get_address(view), length, 0) | 1)
        if known[0] and (known[0] + length > self.out.used
                         or memcmp(self.out.base + known[0], get_address(view), length)):
            known[0] = 0
        return known
