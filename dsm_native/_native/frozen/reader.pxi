# Part of frozen.pyx: converts words to objects.

cdef tuple CONSTANTS = (None, False, True)
cdef str SCALAR_CODES = "?bBhHiIlLqQefdU"  # the numpy types that are stored as their `item()`
cdef dict scalar_types = {}
# The number after an OTHER_DICT is an index of this. Each later entry is a defaultdict's factory.
cdef tuple DICT_CLASSES = (
    OrderedDict, None, list, set, dict, int, float, str, bytes, tuple, frozenset, bool, complex,
)


cdef inline bint is_dict_tag(unsigned tag) noexcept:
    return tag == DICT or tag == COUNTER or tag == OTHER_DICT


cdef int read_dict_class(Image image, const Row *values) except -1:
    cdef uint64_t offset = row_end(values)
    read_varint(image, &offset)
    cdef int64_t index = read_varint(image, &offset)
    return index if index < len(DICT_CLASSES) else fail("a dict has an unknown class")


cdef object convert_dict(Image image, unsigned tag, const Row *values, dict items):
    # Returns the items in the class that was frozen.
    if tag != OTHER_DICT:
        return items if tag == DICT else Counter(items)
    cdef int index = read_dict_class(image, values)
    return defaultdict(DICT_CLASSES[index], items) if index else OrderedDict(items)


cdef inline object read_text(Image image, uint64_t word):
    cdef uint64_t length, index
    cdef const char *text = read_string(image, word, &length)
    cdef uint64_t bits = 0
    if not 1 < length <= SHORT_STRING_BYTES:
        return decode_text(text, length)
    for index in range(length >> 3):
        bits |= load(<const uint8_t *>text + 8 * index)
    # The last load ends with the text. The header precedes each node, so it starts in the image.
    if <const uint8_t *>text < image.base + 8:
        fail("a string is inside the header")
    bits |= load(<const uint8_t *>text + length - 8) >> 8 * (8 - min(length, <uint64_t>8))
    if bits & <uint64_t>0x8080808080808080ULL:
        return decode_text(text, length)
    result = PyUnicode_New(length, 127)
    memcpy(PyUnicode_DATA(result), text, length)
    return result


cdef object decode_text(const char *text, uint64_t length):
    try:
        return PyUnicode_DecodeUTF8(text, length, "surrogatepass")
    except UnicodeDecodeError:
        fail("a string is not UTF-8")


cdef object read(Image image, uint64_t word):
    # Containers become views.
    cdef unsigned tag = word & TAG_MASK
    cdef double real
    cdef View view
    if tag == INTEGER:
        return <int64_t>word >> TAG_BITS
    if tag == TEXT:
        return read_text(image, word)
    if tag == FLOAT:
        memcpy(&real, span(image, word >> TAG_BITS, 8), 8)
        return real
    if tag == TUPLE:
        return read_tuple(image, word)
    if is_dict_tag(tag):
        view = FrozenDict.__new__(FrozenDict)
    elif tag == LIST:
        view = FrozenList.__new__(FrozenList)
    elif tag == SET or tag == FROZENSET:
        view = FrozenSet.__new__(FrozenSet)
    else:
        return read_other(image, word)
    view.attach(image, word)
    return view


cdef object read_tuple(Image image, uint64_t word):
    cdef Row row
    cdef Decoder decoder = None
    open_row(image, word >> TAG_BITS, &row)
    items = PyTuple_New(row.count)
    for index in range(row.count):
        word = row_word(image, &row, index)
        if word & TAG_MASK == TUPLE:
            if decoder is None:
                decoder = create_decoder(image, False)
            item = decoder.decode(word, 1)
        else:
            item = read(image, word)
        Py_INCREF(item)
        PyTuple_SET_ITEM(items, index, item)
    return items


cdef object read_other(Image image, uint64_t word):
    cdef unsigned tag = word & TAG_MASK
    cdef uint64_t length
    cdef const char *data
    if tag == CONSTANT and word >> TAG_BITS < 3:
        return CONSTANTS[word >> TAG_BITS]
    if tag == OBJECT:
        return read_object(image, word, False)
    if tag == SCALAR:
        return read_scalar(image, word)
    if tag != BYTES and tag != LONG:
        fail("a part has an unknown type")
    data = read_string(image, word, &length)
    return data[:length] if tag == BYTES else int.from_bytes(data[:length], "little", signed=True)


cdef object read_scalar(Image image, uint64_t word):
    cdef Row row
    open_row(image, word >> TAG_BITS, &row)
    cdef uint64_t code = row_word(image, &row, 0) >> TAG_BITS
    word = row_word(image, &row, 1)
    if code >= len(SCALAR_CODES) or word & TAG_MASK > LONG:
        fail("a numpy scalar has an unknown type")
    kind = scalar_types.get(code)
    if kind is None:
        import numpy
        kind = scalar_types[code] = numpy.dtype(SCALAR_CODES[code:code + 1]).type
    try:
        return kind(read(image, word))
    except (TypeError, ValueError, OverflowError):
        fail("a numpy scalar does not fit its type")


cdef object read_object(Image image, uint64_t word, bint is_private):
    cdef StoredObject stored
    open_object(image, word, &stored, is_private)
    if stored.codec == CODEC_ARRAY or not image.flags & PLAIN:
        try:
            return decode_stored(image, &stored, is_private)
        except Exception as error:
            if stored.codec == CODEC_ARRAY:
                raise
            if not isinstance(error, ModuleNotFoundError) or error.name not in RENAMED_MODULES:
                if image.path is not None:
                    resolve("frozen_pickles").name_file(error, image.path)
                raise
    return unpickle_portably(image, &stored, is_private)


cdef object decode_stored(Image image, const StoredObject *stored, bint is_private):
    cdef const char *data = <const char *>image.base + stored.start
    if stored.codec == CODEC_PICKLE and is_record(<const uint8_t *>data, stored.length):
        return decode_record(<const uint8_t *>data, stored.length)
    if stored.codec == CODEC_PICKLE_BUFFERS:
        stream, buffers = data[:stored.length], open_buffers(image, stored, is_private)
        if is_private:
            buffers = [memoryview(bytearray(view)) for view in buffers]
        value = load_with_buffers(stream, buffers)
        return unpickled(stream, buffers) if value is NotImplemented else value
    if stored.codec == CODEC_PICKLE:
        return unpickled(data[:stored.length], None)
    memory = memoryview(image)[stored.start:stored.start + stored.length]
    try:
        return decode_object(CODEC_ARRAY, bytearray(memory) if is_private else memory)
    except (TypeError, ValueError, SyntaxError) as error:
        fail(f"an array has no valid header ({error})", image.path)


cdef object thaw_object(Image image, uint64_t word, bint copies_arrays):
    cdef StoredObject stored
    value = read_object(image, word, copies_arrays)
    open_object(image, word, &stored, False)
    if stored.codec != CODEC_ARRAY and has_any((image.base + stored.start)[:stored.length],
                                               (b"load_frozen",)):
        return deepcopy(value)  # the instance holds a frozen container
    return value


@cython.final
@cython.internal
@cython.no_gc
cdef class Decoder:
    """Decodes nested tuples, or a private copy of any value. A repeated part is decoded once."""

    cdef Image image
    cdef bint is_private, shares_arrays
    cdef bint has_many_views  # which may overlap, so that any container can be repeated
    cdef int64_t budget  # of words; corrupt bytes could otherwise describe an exponential tree
    cdef dict parts, key_lists

    cdef object decode_view(self, View view):
        if type(view) is FrozenList and (view.length != view.row.count or view.step != 1):
            return [self.decode(view.word_at(index), 1) for index in range(view.length)]
        return self.decode(view.word, 0)

    cdef inline object decode(self, uint64_t word, int depth):
        cdef unsigned tag = word & TAG_MASK
        cdef uint64_t length
        if tag == TEXT or tag == BYTES:
            read_string(self.image, word, &length)
            if length > SHORT_STRING_BYTES and self.is_private:
                return self.decode_node(word, depth)
        elif tag == TUPLE or self.is_private and (tag == OBJECT or TUPLE < tag <= OTHER_DICT):
            return self.decode_node(word, depth)
        return read(self.image, word)

    cdef object decode_node(self, uint64_t word, int depth):
        cdef unsigned tag = word & TAG_MASK
        cdef bint is_repeated = True
        cdef Row row
        if tag >= TUPLE:
            open_row(self.image, word >> TAG_BITS, &row)
            is_repeated = row.is_repeated or self.has_many_views
        if is_repeated:
            if self.parts is None:
                self.parts = {}
            elif word in self.parts:
                return self.parts[word]
        if is_dict_tag(tag):
            value = convert_dict(self.image, tag, &row, self.decode_dict(&row, depth + 1))
        elif tag >= TUPLE:
            value = self.decode_collection(tag, &row, depth + 1)
        elif tag == OBJECT:
            value = thaw_object(self.image, word, not self.shares_arrays)
        else:
            value = read(self.image, word)
        if is_repeated:
            self.parts[word] = value
        return value

    cdef inline int enter_row(self, const Row *row, int depth) except -1:
        self.budget -= row.count
        if self.budget < 0:
            fail("containers overlap")
        if depth > NESTING_MAX:
            raise NestingTooDeepError(f"cannot copy the frozen value: it is nested more than "
                                      f"{NESTING_MAX:,} levels deep; copy its parts instead")
        return 0

    cdef list decode_row(self, const Row *row, int depth):
        self.enter_row(row, depth)
        cdef list items = PyList_New(row.count)
        for index in range(row.count):
            item = self.decode(row_word(self.image, row, index), depth)
            Py_INCREF(item)
            PyList_SET_ITEM(items, index, item)
        return items

    cdef object decode_collection(self, unsigned tag, const Row *row, int depth):
        cdef list items = self.decode_row(row, depth)
        if tag == LIST or tag == TUPLE:
            return items if tag == LIST else tuple(items)
        try:
            return set(items) if tag == SET else frozenset(items)
        except TypeError:
            fail("a key is not hashable")

    cdef dict decode_dict(self, const Row *row, int depth):
        cdef Row table
        open_keys(self.image, row, &table)
        cdef Shape shape = find_shape(self.image, &table)
        if shape is None:
            return self.decode_uncached_dict(row, &table, depth)
        self.enter_row(row, depth)
        cdef dict items = PyDict_Copy(shape.template)
        for index in range(row.count):
            items[shape.keys[index]] = self.decode(row_word(self.image, row, index), depth)
        return items

    cdef dict decode_uncached_dict(self, const Row *row, const Row *table, int depth):
        cdef list values = self.decode_row(row, depth)
        if self.key_lists is None:
            self.key_lists = {}
        cdef list keys = self.key_lists.get(table.offset)
        if keys is None:
            keys = self.key_lists[table.offset] = self.decode_row(table, depth)
        try:
            return {keys[index]: values[index] for index in range(row.count)}
        except TypeError:
            fail("a key is not hashable")


cdef Decoder create_decoder(Image image, bint is_private):
    cdef Decoder decoder = Decoder.__new__(Decoder)
    decoder.image, decoder.is_private, decoder.budget = image, is_private, image.length
    return decoder


cdef list decode_keys(Image image, const Row *table, int depth):
    cdef list keys = create_decoder(image, True).decode_row(table, depth)
    try:
        for key in keys:
            hash(key)
    except TypeError:
        fail("a key is not hashable")
    return keys
