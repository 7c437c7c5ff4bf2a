# Part of frozen.pyx: converts objects to words, in one pass.
#
# The words of an unfinished container wait on a stack, and its row follows its parts. Three things
# are stored once: an object with several references (`seen`), a recent equal string (`strings`),
# and the keys of similar dicts (`shapes`). A stream may change an object between two items, so
# `seen` then lasts for one item. With a file, the image goes there while it grows (window.pxi), and
# so does the stack of a large container (spills.pxi).

cdef enum:
    NO_STREAM = 0
    UNFINISHED = TAG_MASK  # in `seen`, for a container that is being written
    STRING_SLOTS = 1 << 13
    SHAPE_KEYS_MAX = 1 << 14  # of one dict
    SHAPES_KEYS_MAX = 1 << 17  # of all remembered dicts
    KEYS_MAX = 0x7FFFFFFF
    OWN_REFERENCES = 2  # to a part: that of its container, and the writer's

cdef struct Entry:
    uint64_t code, key, value

cdef uint64_t FLAGGED = <uint64_t>1 << 63  # in `seen`, for a row that has its REPEATED flag


cdef inline uint64_t make_relative(uint64_t word, uint64_t row) noexcept:
    if word & TAG_MASK < FLOAT:
        return word
    return (row - (word >> TAG_BITS)) << TAG_BITS | word & TAG_MASK


cdef inline uint64_t strip_sign(uint64_t word) noexcept:
    return word ^ <uint64_t>(<int64_t>word >> 63)


cdef inline unsigned choose_width(uint64_t bits) noexcept:
    return ((64 - count_leading_zeros(bits)) >> 3) + 1


cdef inline unsigned encode_utf8(uint8_t *place, uint32_t point) noexcept:
    # Returns the length. A surrogate is encoded as any other code point.
    if point < 0x80:
        place[0] = <uint8_t>point
        return 1
    cdef int index, length = 2 if point < 0x800 else 3 if point < 0x10000 else 4
    for index in range(length - 1, 0, -1):
        place[index] = 0x80 | point & 0x3F
        point >>= 6
    place[0] = <uint8_t>(0xF00 >> length | point)
    return length


cdef int check_key_count(uint64_t count) except -1:
    if count > KEYS_MAX:
        raise MemoryError(f"cannot freeze more than {KEYS_MAX:,} keys together; split them")
    return 0


cdef object read_written(Image written, Scratch out, uint64_t word):
    # Returns a copy of a part of an unfinished image.
    written.base, written.length = out.base, out.used + PADDING_BYTES
    return create_decoder(written, True).decode(word, 0)


cdef int find_dict_class(object mapping) except -2:
    # Returns the index in DICT_CLASSES for an OrderedDict or a defaultdict, or -1.
    if type(mapping) is OrderedDict:
        return 0
    for index in range(1, len(DICT_CLASSES)):
        if mapping.default_factory is DICT_CLASSES[index]:
            return index
    return -1


@cython.final
@cython.internal
cdef class Writer:
    cdef Scratch out, stack, strings
    cdef WordMap seen
    cdef ObjectWriter objects
    cdef list retained  # the objects in `seen`, whose addresses must not be reused
    cdef list path  # from a part that has failed up to the root
    cdef dict shapes
    cdef uint64_t seed, version, shape_keys, steps
    cdef uint64_t batch_bytes  # of one container on the stack
    cdef int64_t position  # of the current item in a stream of keys, or -1
    cdef Image base  # whose nodes are the first of this image, at the same offsets
    cdef bint has_pickles
    cdef bint keeps_classes  # of an OrderedDict, and of a defaultdict without a factory
    cdef bint has_one_view  # otherwise the views may overlap, and any container can be repeated
    cdef int depth
    cdef object error  # raised by the writer itself, and not by a stream

    def __init__(self, seed=None, file=None, uint64_t start=0):
        self.out, self.stack, self.seen = Scratch(), Scratch(), WordMap()
        self.retained, self.path, self.shapes = [], [], {}
        self.seed = int.from_bytes(os.urandom(8), "little") if seed is None else seed
        self.objects, self.version = ObjectWriter(self.out), FORMAT_VERSION
        self.batch_bytes, self.position = <uint64_t>-1, -1
        if file is not None:
            self.batch_bytes = file.batch_bytes
            self.out.window = Window(file, start, self.batch_bytes)
        self.stack.reserve(0)
        self.out.skip_to(HEADER_BYTES)

    cdef int start_from(self, Image image) except -1:
        # The views of this image then need neither a traversal nor memory.
        cdef uint64_t offset = HEADER_BYTES, size
        while offset + PADDING_BYTES < image.length:
            size = min(image.length - PADDING_BYTES - offset, <uint64_t>PIECE_BYTES)
            self.out.append(span(image, offset, size), size)
            offset += size
        self.base, self.seed, self.version = image, image.seed, (<const Header *>image.base).version
        self.objects.has_pickles = True
        return 0

    cdef void keep_classes(self) noexcept:
        self.keeps_classes, self.version = True, ATTRIBUTES_VERSION

    cdef Writer build(self, object value, unsigned stream_tag):
        cdef uint64_t root
        self.has_one_view = isinstance(value, View)
        try:
            if stream_tag == NO_STREAM:
                root = self.write(value)
            elif stream_tag == LIST:
                root = self.write_sequence(value, LIST, True)
            else:
                root = self.write_keyed_stream(value, stream_tag)
        except Exception as error:
            if error is not self.error:
                raise
            self.error = None
            steps = [f"[{short_repr(step)}]" for step in reversed(self.path)]
            if len(steps) > 24:
                steps[16:len(steps) - 4] = ["..."]
            message = f"cannot freeze value{''.join(steps)}: {error}"
            if self.position >= 0:
                message += f" (item {self.position} of the stream)"
            raise type(error)(message) from error.__cause__
        return self.finish(root)

    cdef Writer finish(self, uint64_t root):
        cdef Header header
        cdef Window window = self.out.window
        memset(&header, 0, HEADER_BYTES)
        self.has_pickles = self.objects.has_pickles
        self.stack = self.seen = self.retained = self.shapes = self.objects = None
        self.out.skip_to(self.out.used + PADDING_BYTES)
        memcpy(header.magic, <char *>MAGIC, 8)
        header.version, header.body_bytes, header.seed = self.version, self.out.used, self.seed
        header.root = root
        header.flags = MARKS_MERGED if self.base is None else self.base.flags & MARKS_MERGED
        header.checksum = dsm_hash64(&header, HEADER_BYTES - 8, 0)
        self.out.set_bits(0, &header, HEADER_BYTES)
        if window is not None:
            window.settle()
        for block in range(count_blocks(header.body_bytes)):
            self.out.push(hash_block(self.out.base, header.body_bytes, block, self.seed))
            if window is not None and block % (HUGE_PAGE_BYTES >> BLOCK_BITS) == 0:
                window.release(False)
                PyErr_CheckSignals()
        if window is not None:
            window.write(self.out, self.out.used)
        return self

    cdef Image place(self):
        if self.out.window is not None:
            return open_image(self.out.window.file.map(0, self.out.used), True)
        return resolve("frozen_images").place(self.out.memory, self.out.used)

    cdef object refusal(self, object error):
        self.error = error
        return error

    cdef uint64_t write(self, object value) except? 15:
        cdef int overflow = 0
        cdef int64_t number
        cdef Py_ssize_t others = Py_REFCNT(value) - OWN_REFERENCES
        if type(value) is int:
            number = PyLong_AsLongLongAndOverflow(value, &overflow)
            if not overflow and -1 <= number >> 59 <= 0:
                return <uint64_t>number << TAG_BITS | INTEGER
        elif type(value) is str:  # a few copies of a small object cost less than an entry of `seen`
            others -= 2 * (PyUnicode_GET_LENGTH(value) <= SHORT_STRING_BYTES)
        elif type(value) is float:
            others -= 2
        elif value is None or type(value) is bool:
            return (0 if value is None else 1 + (value is True)) << TAG_BITS | CONSTANT
        if others <= 0:
            return self.write_node(value)
        cdef uint64_t word = self.recall(<PyObject *>value)
        if word == 0:
            self.retained.append(value)
            word = self.write_node(value)
            self.seen.find(<uint64_t><PyObject *>value)[0] = word
        return word

    cdef uint64_t recall(self, const void *address) except? 15:
        # Returns the word of a part that is written already. After 0, the caller must set one.
        cdef uint64_t *place = self.seen.find(<uint64_t>address)
        cdef uint8_t flag = REPEATED
        if place[0] == UNFINISHED:
            raise self.refusal(ValueTypeError(
                "this container contains itself; replace the cycle by a key or an index"))
        if place[0] == 0:
            place[0] = UNFINISHED
            return 0
        if place[0] & TAG_MASK >= TUPLE and not place[0] & FLAGGED:
            self.out.set_bits(place[0] >> TAG_BITS, &flag, 1)
            place[0] |= FLAGGED
        return place[0] & ~FLAGGED

    cdef uint64_t write_node(self, object value) except 0:
        cdef double real
        cdef uint64_t word
        if type(value) is str:
            if PyUnicode_IS_COMPACT_ASCII(value):
                return self.write_string(PyUnicode_DATA(value), PyUnicode_GET_LENGTH(value), TEXT)
            return self.write_text(<str>value)
        if type(value) is float:
            real = value
            self.out.append(&real, 8)
            return (self.out.used - 8) << TAG_BITS | FLOAT
        self.descend()
        if type(value) is tuple or type(value) is list:
            word = self.write_sequence(value, TUPLE if type(value) is tuple else LIST, False)
        elif type(value) is dict:
            word = self.write_dict(<dict>value, DICT)
        else:
            word = self.write_other(value)
        self.depth -= 1
        return word

    cdef inline int descend(self) except -1:
        self.depth += 1
        if self.depth > NESTING_MAX:
            raise self.refusal(NestingTooDeepError(
                f"the value is nested more than {NESTING_MAX:,} levels deep; flatten it"))
        return self.allow_interrupt()

    cdef inline int allow_interrupt(self) except -1:
        self.steps += 1
        return 0 if self.steps & 0xFFFF else PyErr_CheckSignals()

    cdef uint64_t write_other(self, object value) except 0:
        cdef uint64_t mark = self.stack.used
        kind = type(value)
        if kind is bytes:
            return self.write_bytes(value, BYTES)
        if kind is int:
            data = value.to_bytes(value.bit_length() // 8 + 1, "little", signed=True)
            return self.write_bytes(data, LONG)
        if kind is set or kind is frozenset:
            return self.write_keys(value) << TAG_BITS | (SET if kind is set else FROZENSET)
        if isinstance(value, View):
            return self.copy_view(value)
        if kind is defaultdict or kind is OrderedDict:
            return self.write_other_dict(value)
        if kind is Counter:
            return self.write_dict(<dict>value, COUNTER)
        if kind is MappingProxyType:
            return self.write_dict(dict(value.items()), DICT)
        if isinstance(value, getattr(sys.modules.get("numpy"), "generic", ())):
            dtype = value.dtype
            if kind is dtype.type and kind.__module__ == "numpy" and dtype.char in SCALAR_CODES:
                self.stack.push(SCALAR_CODES.index(dtype.char) << TAG_BITS)
                self.stack.push(self.write(value.item()))
                return self.pop_row(mark) << TAG_BITS | SCALAR
        return self.write_object(value)

    # ---- strings and objects ------------------------------------------------------------------

    cdef inline uint64_t write_bytes(self, bytes data, unsigned tag) except 0:
        return self.write_string(<char *>data, len(data), tag)

    cdef uint64_t write_text(self, str text) except 0:
        # For a short string, creating a bytes object takes longer than encoding it.
        cdef Py_ssize_t index, length = PyUnicode_GET_LENGTH(text)
        if length > SHORT_STRING_BYTES or not PyUnicode_IS_COMPACT(text):
            return self.write_bytes(text.encode("utf-8", "surrogatepass"), TEXT)
        cdef uint8_t *data = self.stack.reserve(4 * length)
        cdef uint64_t size = 0
        for index in range(length):
            size += encode_utf8(data + size, PyUnicode_READ_CHAR(text, index))
        return self.write_string(data, size, TEXT)

    cdef uint64_t write_string(self, const void *data, uint64_t length, unsigned tag) except 0:
        cdef uint8_t head[10]
        cdef uint64_t start = self.out.used, head_bytes = encode_varint(head, length), code
        cdef uint64_t *recent
        if self.strings is None and start + head_bytes + length >= BLOCK_BYTES:
            self.strings = Scratch()
            self.strings.reserve(16 * STRING_SLOTS)
        if self.strings is not None:
            code = dsm_hash64(data, length, self.seed)
            recent = <uint64_t *>self.strings.base + 2 * (code & (STRING_SLOTS - 1))
            if (recent[0] == code and recent[1]
                    and not memcmp(self.out.base + recent[1], head, head_bytes)
                    and not memcmp(self.out.base + recent[1] + head_bytes, data, length)):
                return recent[1] << TAG_BITS | tag
            recent[0], recent[1] = code, start
        self.out.append_varint(length)
        self.out.append(data, length)
        return start << TAG_BITS | tag

    cdef uint64_t write_object(self, object value) except 0:
        try:
            parts, codec = encode_read_only(resolve("frozen_images").prepare(value))
        except MemoryError:
            raise
        except Exception as error:
            kind = NestingTooDeepError if isinstance(error, RecursionError) else ValueTypeError
            raise self.refusal(kind(f"the {type(value).__name__} cannot be pickled ({error}); "
                                    "leave it out, or convert it")) from error
        return self.objects.write(value, parts, codec)

    # ---- rows ---------------------------------------------------------------------------------

    cdef uint64_t write_row(self, uint64_t *words, uint64_t count, unsigned stride) except 0:
        # Returns the offset. The words are overwritten.
        cdef uint64_t start = self.out.used, bits = TAG_MASK, word, index
        for index in range(count):
            words[index * stride] = word = make_relative(words[index * stride], start)
            bits |= strip_sign(word)
        cdef unsigned width = choose_width(bits)
        self.out.append_varint(count << 4 | (width - 1))
        cdef uint8_t *place = self.out.reserve(count * width)
        for index in range(count):
            memcpy(place + index * width, words + index * stride, 8)
        memset(place + count * width, 0, 8)
        self.out.used += count * width
        return start

    cdef inline uint64_t pop_row(self, uint64_t mark) except 0:
        cdef uint64_t count = (self.stack.used - mark) >> 3
        self.stack.used = mark
        return self.write_row(<uint64_t *>(self.stack.base + mark), count, 1)

    cdef inline bint has_batch(self, uint64_t mark) noexcept:
        return self.stack.used - mark + 2 * sizeof(Entry) > self.batch_bytes

    cdef SpilledRow spill_words(self, uint64_t mark, SpilledRow row):
        if row is None:
            row = SpilledRow(self.out.window.file)
        row.extend(<uint64_t *>(self.stack.base + mark), (self.stack.used - mark) >> 3, 1)
        self.stack.used = mark
        return row

    cdef uint64_t write_sequence(self, object items, unsigned tag, bint is_stream) except 0:
        cdef uint64_t mark = self.stack.used, index = 0
        cdef SpilledRow spilled = None
        try:
            for item in items:
                self.stack.push(self.write(item))
                index += 1
                if self.has_batch(mark):
                    spilled = self.spill_words(mark, spilled)
                if is_stream:
                    self.end_stream_item()
        except Exception:
            self.path.append(index)
            raise
        if spilled is not None:
            return self.spill_words(mark, spilled).write(self.out, None, None) << TAG_BITS | tag
        return self.pop_row(mark) << TAG_BITS | tag

    cdef inline int end_stream_item(self) except -1:
        self.objects.forget_identities()
        if self.retained:
            self.seen.clear()
            del self.retained[:]
        return self.allow_interrupt()

    # ---- dicts and sets -----------------------------------------------------------------------

    cdef inline uint64_t hash_new_key(self, object key) except? 0:
        try:
            return hash_key(key, self.seed, 0)
        except (KeyTypeError, NestingTooDeepError) as error:
            raise self.refusal(error)

    cdef uint64_t pop_table(self, uint64_t mark) except 0:
        # Writes the keys and slots of the entries above `mark`, and returns the offset.
        cdef Entry *entries = <Entry *>(self.stack.base + mark)
        cdef uint64_t count = (self.stack.used - mark) // sizeof(Entry), index, place
        check_key_count(count)
        cdef uint64_t start = self.write_row(&entries.key, count, 3), slots = count_slots(count)
        cdef uint8_t *table = self.out.reserve(4 * slots)
        cdef uint32_t slot, mask = index_mask(count)
        for index in range(count):
            if index + 16 < count:
                prefetch(table + 4 * home_slot(entries[index + 16].code, slots))
            place = home_slot(entries[index].code, slots)
            while <uint32_t>load(table + 4 * place):
                place = place + 1 if place + 1 < slots else 0
            slot = <uint32_t>entries[index].code & ~mask | <uint32_t>(index + 1)
            memcpy(table + 4 * place, &slot, 4)
        self.out.used += 4 * slots
        self.stack.used = mark
        return start

    cdef uint64_t pop_dict(self, uint64_t mark) except 0:
        cdef uint64_t count = (self.stack.used - mark) // sizeof(Entry)
        cdef uint64_t table = self.pop_table(mark)
        cdef uint64_t start = self.write_row(&(<Entry *>(self.stack.base + mark)).value, count, 3)
        self.out.append_varint(table)
        return start

    cdef SpilledTable spill_entries(self, uint64_t mark, SpilledTable table, unsigned tag,
                                    bint is_stream=False):
        if table is None:
            table = SpilledTable(self.out, is_dict_tag(tag), is_stream)
        table.extend(<Entry *>(self.stack.base + mark), (self.stack.used - mark) // sizeof(Entry))
        self.stack.used = mark
        return table

    cdef uint64_t pop_entries(self, uint64_t mark, SpilledTable spilled, unsigned tag) except 0:
        if spilled is not None:
            return self.spill_entries(mark, spilled, tag).write()
        return self.pop_dict(mark) if is_dict_tag(tag) else self.pop_table(mark)

    cdef uint64_t write_keys(self, object keys) except 0:
        cdef uint64_t mark = self.stack.used
        cdef SpilledTable spilled = None
        cdef Entry entry
        for key in keys:
            try:
                entry = Entry(self.hash_new_key(key), self.write(key), 0)
            except Exception:
                self.path.append(key)
                raise
            self.stack.append(&entry, sizeof(Entry))
            if self.has_batch(mark):
                spilled = self.spill_entries(mark, spilled, SET)
        return self.pop_entries(mark, spilled, SET)

    cdef uint64_t write_shape(self, list keys) except 0:
        # Returns the offset of a table with exactly these keys, which may exist already.
        cdef uint64_t code = 0
        cdef Py_ssize_t index
        for key in keys:
            code = (code + <uint64_t>hash(key) + 1) * <uint64_t>0x9E3779B97F4A7C15ULL
        cdef tuple known = self.shapes.get(code >> 34)
        if known is not None and len(<list>known[0]) == len(keys):
            for index in range(len(keys)):
                key, other = keys[index], (<list>known[0])[index]
                if key is not other and not (type(key) is type(other) and (
                        type(key) is str or type(key) is int or type(key) is bytes
                ) and key == other):
                    break
            else:
                return known[1]
        cdef uint64_t table = self.write_keys(keys)
        self.shape_keys += len(keys)
        if self.shape_keys > SHAPES_KEYS_MAX:
            self.shapes, self.shape_keys = {}, 0
        self.shapes[code >> 34] = keys, table
        return table

    cdef uint64_t write_dict(self, dict mapping, unsigned tag) except 0:
        cdef uint64_t mark = self.stack.used, table = 0, start
        cdef Py_ssize_t index = 0
        cdef list keys = None
        cdef SpilledTable spilled = None
        cdef Entry entry
        if len(mapping) <= SHAPE_KEYS_MAX:
            keys = PyDict_Keys(mapping)
            table = self.write_shape(keys)
        key = None
        try:
            for key, value in mapping.items():
                if keys is None:  # the key is beside its value, so a lookup has one miss for both
                    entry.code = self.hash_new_key(key)
                    entry.key = self.write(key)
                    entry.value = self.write(value)
                    self.stack.append(&entry, sizeof(Entry))
                    if self.has_batch(mark):
                        spilled = self.spill_entries(mark, spilled, tag)
                elif index < len(keys) and key is keys[index]:
                    self.stack.push(self.write(value))
                    index += 1
        except Exception:
            self.path.append(key)
            raise
        if keys is None:
            return self.pop_entries(mark, spilled, tag) << TAG_BITS | tag
        if index != len(keys):
            raise RuntimeError("dictionary keys changed during iteration")
        start = self.pop_row(mark)
        self.out.append_varint(table)
        return start << TAG_BITS | tag

    cdef uint64_t write_other_dict(self, object mapping) except 0:
        cdef int index = find_dict_class(mapping)
        cdef dict items = dict(mapping.items()) if type(mapping) is OrderedDict else <dict>mapping
        if index < 0:
            raise self.refusal(ValueTypeError(
                f"the default of this defaultdict comes from {mapping.default_factory!r}, and only "
                "a built-in type such as list or int can be stored; convert it with dict(), or "
                "set its default_factory to None"))
        if not self.keeps_classes and getattr(mapping, "default_factory", None) is None:
            return self.write_dict(items, DICT)
        self.version = ATTRIBUTES_VERSION
        cdef uint64_t word = self.write_dict(items, OTHER_DICT)
        self.out.append_varint(index)
        return word

    cdef uint64_t write_keyed_stream(self, object items, unsigned tag) except 0:
        # As in a dict, a repeated key retains its first position and gets its last value.
        cdef WordMap positions = WordMap()
        cdef Image written = Image.__new__(Image)
        cdef SpilledTable spilled = None
        cdef uint64_t index, word
        for item in items:
            self.position += 1
            try:
                key, value = item if tag == DICT else (item, None)
            except (TypeError, ValueError) as error:
                if hasattr(item, "__next__"):  # the error may be its own
                    raise
                kind = ValueTypeError if isinstance(error, TypeError) else UsageError
                raise kind(f"cannot freeze item {self.position} of the stream: {short_repr(item)} "
                           "is no pair; yield a key and a value for a dict") from error
            try:
                index = self.insert_key(key, positions, written)
                word = self.write(value)
            except Exception:
                self.path.append(key)
                raise
            (<Entry *>self.stack.base)[index].value = word
            self.end_stream_item()
            if self.has_batch(0):
                spilled = self.spill_entries(0, spilled, tag, True)
                positions.reset()
        positions = None
        return self.pop_entries(0, spilled, tag) << TAG_BITS | tag

    cdef int64_t insert_key(self, object key, WordMap positions, Image written) except -1:
        cdef Entry entry = Entry(self.hash_new_key(key), 0, 0)
        cdef uint64_t code = entry.code | 1
        try:
            hash(key)
        except TypeError as error:
            raise self.refusal(KeyTypeError(f"{error}; use a hashable key")) from None
        cdef uint64_t *position = positions.find(code)
        while position[0]:
            entry.key = (<Entry *>self.stack.base)[position[0] - 1].key
            if read_written(written, self.out, entry.key) == key:
                return position[0] - 1
            code += 2
            position = positions.find(code)
        position[0] = positions.count
        entry.key = self.write(key)
        self.stack.append(&entry, sizeof(Entry))
        return positions.count - 1

    # ---- parts of other images ----------------------------------------------------------------

    cdef uint64_t copy_view(self, View view) except 0:
        cdef uint64_t mark = self.stack.used, word
        cdef unsigned tag = view.word & TAG_MASK
        self.retained.append(view.image)
        if view.is_empty_root():
            self.depth -= 1  # `copy_row` counts this level
            word = self.copy_row(view.image, &view.row, tag) << TAG_BITS | tag
            self.depth += 1
            return word
        if view.length == view.row.count and view.step == 1:
            self.depth -= 1  # `copy` counts this level
            word = self.copy(view.image, view.word, True)
            self.depth += 1
            return word
        for index in range(view.length):
            self.stack.push(self.copy(view.image, view.word_at(index), False))
        return self.pop_row(mark) << TAG_BITS | LIST

    cdef uint64_t copy(self, Image image, uint64_t word, bint is_repeated) except? 15:
        # Objects are copied as bytes, so their classes need not exist here.
        cdef unsigned tag = word & TAG_MASK
        cdef uint64_t length = 0, result
        cdef const char *data = NULL
        cdef const uint8_t *node
        cdef Row row
        if image is self.base:
            return word
        if tag == TEXT or tag == BYTES or tag == LONG:
            data = read_string(image, word, &length)
        elif TUPLE <= tag <= OTHER_DICT:
            open_row(image, word >> TAG_BITS, &row)
            is_repeated |= row.is_repeated or not self.has_one_view
        elif tag != OBJECT:
            return self.write(read(image, word))
        is_repeated |= tag == OBJECT or length > SHORT_STRING_BYTES
        node = span(image, word >> TAG_BITS, 1)
        result = self.recall(node) if is_repeated else 0
        if result:
            return result >> TAG_BITS << TAG_BITS | tag  # equal text and bytes have one node
        if data != NULL:
            result = self.write_string(data, length, tag)
        elif tag == OBJECT and image.flags & PLAIN:  # the copy's pickles are trusted
            result = self.write_object(read_verified(image, word))
        elif tag == OBJECT:
            result = self.objects.copy(image, word)
        else:
            result = self.copy_row(image, &row, tag) << TAG_BITS | tag
        if is_repeated:
            self.seen.find(<uint64_t>node)[0] = result
        return result

    cdef uint64_t copy_row(self, Image image, const Row *row, unsigned tag) except 0:
        cdef uint64_t mark = self.stack.used, table = 0, start
        cdef Row keys
        if tag == SET or tag == FROZENSET:
            return self.write_keys(decode_keys(image, row, self.depth))
        self.descend()
        if tag >= DICT:
            open_keys(image, row, &keys)
            table = self.recall(image.base + keys.offset) >> TAG_BITS
            if table == 0:
                table = self.write_shape(decode_keys(image, &keys, self.depth))
                self.seen.find(<uint64_t>(image.base + keys.offset))[0] = table << TAG_BITS
        for index in range(row.count):
            self.stack.push(self.copy(image, row_word(image, row, index), False))
        start = self.pop_row(mark)
        if table:
            self.out.append_varint(table)
        if tag == OTHER_DICT:
            self.out.append_varint(read_dict_class(image, row))
            self.version = ATTRIBUTES_VERSION
        self.depth -= 1
        return start
