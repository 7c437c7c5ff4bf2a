# Part of frozen.pyx: writes the objects that the codec encodes.
#
# Each object has its own pickle, so that it can be read alone. The buffers are outside the pickle.
# Memory that several objects have in common is stored once, and equal arrays are stored separately.
#
# Sometimes the writer cannot distinguish these cases: pickling has copied the bytes, or they belong
# to two items of a stream. An equal buffer is then *merged*. It is stored once, and marked so that
# each read separates it again (private.pxi). A *place* is `offset << 1 | is_merged`.

cdef enum:
    SHARED_BUFFER_BYTES_MIN = 128
    MERGED_BUFFER_BYTES_MIN = 4097  # a smaller one is cheaper to store than to separate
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


cdef object refer_to_owner(object view):
    # Returns a weak reference that lives no longer than the memory of a view, or None.
    array, part, owner = getattr(sys.modules.get("numpy"), "ndarray", ()), view, None
    while part is not None:
        if type(part) is memoryview:
            part = part.obj
        elif type(part) is Writable:
            part = part.raw
        else:
            owner = part if type(part).__weakrefoffset__ else owner
            part = part.base if isinstance(part, array) else None
    return None if owner is None else PyWeakref_NewRef(owner, None)


@cython.final
@cython.internal
cdef class ObjectWriter:
    cdef Scratch out
    cdef Scratch offsets  # of the remembered buffers, whose numbers start at 1
    cdef list owners  # of the latest of those, which belong to the current item of a stream
    cdef WordMap by_address, by_content  # the numbers of buffers
    cdef dict repeats  # (address, length) -> place, so that a frequent buffer is not read again
    cdef dict sources  # offset -> the view that keeps that address valid
    cdef bint has_pickles

    def __init__(self, Scratch out):
        self.out, self.offsets, self.owners = out, Scratch(), []
        self.by_address, self.by_content, self.repeats, self.sources = WordMap(), WordMap(), {}, {}

    cdef inline int forget_identities(self) except -1:
        if self.owners:
            del self.owners[:]
            self.by_address.clear()
            if self.offsets.used >> 3 > STREAMED_BUFFERS_MAX and self.out.window is not None:
                self.by_content.clear()
                self.offsets.used = 0
        if self.repeats:
            self.repeats.clear()
            self.sources.clear()
        return 0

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
        cdef uint64_t code = 0
        if len(elements) >= SHARED_ARRAY_BYTES_MIN:
            if self.find_stored(elements, &code):  # only a pickle can refer to elements elsewhere
                parts = pickled_parts(array, None)
                if len(parts) > 1:
                    return self.write(array, parts, CODEC_PICKLE_BUFFERS)
        cdef uint64_t word = self.start_node(CODEC_ARRAY, len(head) + len(elements))
        self.out.append(<char *>head, len(head))
        self.append_elements(elements, code)
        return word

    cdef uint64_t write_pickle(self, const uint8_t *data, uint64_t length, list buffers) except 0:
        cdef list places = [self.write_buffer(view) for view in buffers]
        cdef uint8_t codec = CODEC_PICKLE_BUFFERS if buffers else CODEC_PICKLE, more = 0x80
        cdef uint64_t place, word = self.start_node(codec, length)
        self.out.append(data, length)
        if buffers:
            self.out.append_varint(len(buffers))
            for place, view in zip(places, buffers):
                self.out.append_varint(place >> 1)
                self.out.append_varint(len(view))
                if place & 1:  # the mark is a redundant last byte of the length
                    self.out.set_bits(self.out.used - 1, &more, 1)
                    self.out.append_varint(0)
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
        # Returns the place.
        cdef uint64_t length = len(view), code = 0, place
        if length >= SHARED_BUFFER_BYTES_MIN:
            identity = <uint64_t>get_address(view), length
            if identity in self.repeats:
                return self.repeats[identity]
            PyErr_CheckSignals()
            place = self.find_stored(view, &code)
            if place:
                if place >> 1 not in self.sources:
                    self.repeats[identity], self.sources[place >> 1] = place, view
                return place
        self.align(length)
        self.append_elements(view, code)
        return (self.out.used - length) << 1

    cdef int append_elements(self, object view, uint64_t code) except -1:
        # Later buffers can refer to this one, if it has a code from `find_stored`.
        if code:
            self.offsets.push(self.out.used)
            self.owners.append(refer_to_owner(view))
            self.by_content.find(code)[0] = self.offsets.used >> 3
            self.by_address.find(<uint64_t>get_address(view) << 1 ^ code)[0] = (
                self.offsets.used >> 3)
        return self.out.append(get_address(view), len(view)) if len(view) else 0

    cdef uint64_t find_stored(self, object view, uint64_t *code) except? 0:
        # Returns the place of a buffer that may stand for this one, or 0.
        cdef bint is_arrow = type(view.obj).__module__ == "pyarrow.lib"  # which has no writes
        code[0] = dsm_hash64(get_address(view), len(view), is_arrow) | 1
        cdef uint64_t number = self.by_content.get(code[0]), same
        if number == 0 or is_arrow:
            return self.match(number, view)
        same = self.by_address.get(<uint64_t>get_address(view) << 1 ^ code[0])
        if same and self.is_alive(same):
            return self.match(same, view)
        cdef bint is_distinct = self.is_alive(number) and type(view.obj) is not RepeatBuffer
        if is_distinct or len(view) < MERGED_BUFFER_BYTES_MIN:
            return 0
        cdef uint64_t place = self.match(number, view)
        return place and place | 1

    cdef bint is_alive(self, uint64_t number) except -1:
        # Whether the source of a stored buffer still exists, in the same item of a stream.
        cdef Py_ssize_t index = <Py_ssize_t>(number - (self.offsets.used >> 3)) - 1
        owner = self.owners[len(self.owners) + index] if -index <= len(self.owners) else None
        return owner is not None and owner() is not None

    cdef uint64_t match(self, uint64_t number, object view) except? 0:
        # Returns the unmerged place of a stored buffer if it has these bytes, and otherwise 0.
        cdef uint64_t offset = load(self.offsets.base + 8 * (number - 1)) if number else 0
        cdef uint64_t length = len(view)
        if offset == 0 or offset + length > self.out.used:
            return 0
        return 0 if memcmp(self.out.base + offset, get_address(view), length) else offset << 1
