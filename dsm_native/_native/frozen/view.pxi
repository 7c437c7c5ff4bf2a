# Part of frozen.pyx: what the three public types have in common.

cdef enum:
    COMPLETE_ITEMS_MAX = 1000  # `repr` abbreviates a view with more, counting nested ones
    COMPLETE_BYTES_MAX = 1 << 22  # of its strings and pickles; an array abbreviates itself
    SHOWN_ITEMS = 6


class _ShortRepr(reprlib.Repr):
    def repr1(self, value, level):
        if not isinstance(value, View):
            return super().repr1(value, level)
        count = SHOWN_ITEMS if level == self.maxlevel else 2 if level > 0 else 0
        shown = [self.repr1(item, level - 1) for item in islice(value, count)]
        if type(value) is FrozenDict:
            shown = [f"{key}: {self.repr1(item, level - 1)}"
                     for key, item in zip(shown, value.values())]
        if len(value) > count:
            shown.append(f"... {len(value):,} items" if level == self.maxlevel else "...")
        return ("[%s]" if type(value) is FrozenList else "{%s}") % ", ".join(shown)


cdef str short_repr(object value):
    formatter = _ShortRepr()
    formatter.maxlevel, formatter.maxtuple = 2, 4
    return formatter.repr(value)


cdef int64_t count_copied_bytes(Image image, uint64_t word) except -1:
    cdef uint64_t offset = word >> TAG_BITS
    if not TEXT <= word & TAG_MASK <= OBJECT:
        return 0
    if word & TAG_MASK == OBJECT and read_varint(image, &offset) == CODEC_ARRAY:
        return 0
    return read_varint(image, &offset)


cdef bint is_small(View view) except -1:
    cdef uint64_t word, count = view.length, size = 0
    cdef Row row
    if view.image is None or count > COMPLETE_ITEMS_MAX:
        return False
    cdef list pending = [view.word_at(place) for place in range(view.length)]
    while pending:
        word = pending.pop()
        size += count_copied_bytes(view.image, word)
        if size > COMPLETE_BYTES_MAX:
            return False
        if word & TAG_MASK >= TUPLE:
            open_row(view.image, word >> TAG_BITS, &row)
            count += row.count
            if count > COMPLETE_ITEMS_MAX:
                return False
            for index in range(row.count):
                pending.append(row_word(view.image, &row, index))
    return True


cdef bint is_called_from(str prefix) except -1:
    cdef PyObject *names = PyEval_GetGlobals()
    module = None if names == NULL else (<dict>names).get("__name__")
    return type(module) is str and (<str>module).startswith(prefix)


cdef int check_json_hook() except -1:
    # `json` passes a view to its `default` hook, which was written for other objects.
    if dsm_is_near_module(dict_item(PyImport_GetModuleDict(), "json.encoder")):
        raise TypeError(
            "cannot encode a frozen container with this `default` hook of json: str() would quote "
            "it, and list() would drop the values of a dict; encode dsm_native.thaw(value), or "
            "pass default=dsm_native.thaw")
    return 0


cdef list list_members(object view):
    return [name for name in dir(type(view)) if name != "json_refusal"]


cdef dict assignments = {}  # the instruction of each augmented assignment, by its symbol


cdef bint is_assigning(str symbol) except -1:
    # Python calls a reflected method both for `items + view` and for `items += view`. Only the
    # caller's instruction shows whether the built-in container must change in place.
    if symbol not in assignments:
        from dis import get_instructions

        for step in get_instructions(f"a {symbol} b"):
            if step.argrepr == symbol:
                assignments[symbol] = bytes((step.opcode, step.arg))
    if PyEval_GetGlobals() == NULL:
        return False
    frame = sys._getframe()
    return frame.f_code.co_code.startswith(assignments[symbol], frame.f_lasti)


cdef int refuse_write(object view) except -1:
    cdef Image image = (<View>view).image if isinstance(view, View) else None
    message = (f"cannot change a {type(view).__name__}: it is read-only; dsm_native.thaw() returns "
               "a writable copy")
    if image is not None and (<const Header *>image.base).version == ATTRIBUTES_VERSION:
        message += ", and freeze(attributes=True, exclude=[name]) leaves an attribute writable"
    raise TypeError(message)


@cython.no_gc
cdef class View:
    """The base class of the frozen containers."""

    cdef Image image
    cdef uint64_t word
    cdef Row row, table  # the values, and the keys of a dict or set
    cdef Py_ssize_t start, step, length  # the items of `row` that belong to a slice
    cdef View owner  # only of an attribute (attributes.pxi)
    cdef Py_ssize_t index  # in the owner

    cdef inline int attach(self, Image image, uint64_t word) except -1:
        open_row(image, word >> TAG_BITS, &self.row)
        if is_dict_tag(word & TAG_MASK):
            open_keys(image, &self.row, &self.table)
        elif word & TAG_MASK != LIST:
            self.table = self.row
        self.image, self.word, self.step, self.length = image, word, 1, self.row.count
        return 0

    cdef int create(self, object source, unsigned stream_tag) except -1:
        cdef Writer writer = Writer()
        cdef Image image = writer.build(source, stream_tag).place()
        if self.image is not None:
            refuse_write(self)
        return self.attach(image, image.root)

    cdef inline uint64_t word_at(self, Py_ssize_t index) except? 15:
        return row_word(self.image, &self.row, self.start + index * self.step)

    cdef inline object item_at(self, Py_ssize_t index):
        return read(self.image, self.word_at(index))

    cdef inline bint is_root(self) except -1:
        if self.image is None:
            raise TypeError(f"cannot use the {type(self).__name__}: __init__ has not run")
        return self.word == self.image.root and self.length == self.row.count and self.step == 1

    cdef inline bint is_empty_root(self) except -1:
        # The defaults of all missing keys have one node. Only the views distinguish them.
        return self.length == 0 and self.image is not None and self.is_root()

    cdef inline bint is_same(self, object other) noexcept:
        # Such views are equal even if they hold a NaN or an array, as a list equals itself.
        if type(other) is not type(self):
            return False
        cdef View view = <View>other
        return (view.image is self.image and view.word == self.word and view.start == self.start
                and view.step == self.step and view.length == self.length)

    def __len__(self):
        return self.length

    def __repr__(self):
        # A built-in container uses this for its own text.
        if is_small(self):
            try:
                return repr(decode_view(self, True))
            except RecursionError:
                pass
        return f"{type(self).__name__}({short_repr(self) if self.length else ''})"

    def __str__(self):
        # Programs write this text to files, so it must be complete.
        check_json_hook()
        return repr(self) if self.image is None else str(decode_view(self, True))

    @property
    def __class__(self):
        # `isinstance` reads this. Many libraries silently misread a container of any other class.
        cdef unsigned tag = self.word & TAG_MASK
        if tag == LIST:
            return list
        if tag == DICT or tag == COUNTER:
            return dict if tag == DICT else Counter
        if tag == OTHER_DICT:
            return defaultdict if read_dict_class(self.image, &self.row) else OrderedDict
        if tag == SET or tag == FROZENSET:
            return set if tag == SET else frozenset
        return type(self)

    def __dir__(self):
        # pandas encodes an unknown object as its attributes. An error here would crash it.
        return ["json_refusal"] if is_called_from("pandas.io.json.") else list_members(self)

    @property
    def json_refusal(self):
        if not is_called_from("pandas.io.json."):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute 'json_refusal'")
        return resolve("frozen_images").create_pandas_refusal()

    def __copy__(self):
        return self.copy()

    def __deepcopy__(self, memo):
        # The views of one image share a decoder, so that their common parts stay one object.
        if memo is None or self.image is None or self.is_empty_root():
            return thaw_view(self)
        key = "frozen image", <size_t>self.image.base
        cdef Decoder decoder = memo.get(key)
        if decoder is None:
            decoder = memo[key] = create_decoder(self.image, True)
            decoder.has_many_views = True
        return decoder.decode_view(self)

    def __reduce_ex__(self, protocol):
        cdef Writer writer
        if self.owner is not None:
            return load_attribute, (self.owner, self.index)
        if self.image is not None and self.image.path is not None:
            reference = resolve("frozen_images").refer_for_child(self)
            if reference is not None:
                return reference
            if self.image.reference is not None and not is_copying():
                place = self.word, self.start, self.step, self.length
                return open_view, (self.image.reference, *place)
        if self.is_root():
            self.image.verify()  # or corruption would show only when the last good copy is gone
            data = copy_changed(self.image) if self.image.is_changed else memoryview(self.image)
        else:
            writer = Writer(self.image.seed)
            writer.build(self, NO_STREAM)
            data = memoryview(writer.out.memory)[:writer.out.used].toreadonly()
        is_large = protocol >= 5 and len(data) > BLOCK_BYTES
        payload = PickleBuffer(data) if is_large else data.tobytes()
        if frozen_names and memmem(get_address(data), len(data), b"_main__", 7) != NULL:
            return load_frozen, (payload, resolve("frozen_images").find_definitions(data))
        return load_frozen, (payload,)

    @classmethod
    def __class_getitem__(cls, parameters):
        return GenericAlias(cls, parameters)


@cython.final
@cython.internal
cdef class WriteMethod:
    """Stands for a method that would change the built-in container."""

    def __get__(self, view, kind):
        return self if view is None else MethodType(self, view)

    def __call__(self, view, /, *args, **kwargs):
        refuse_write(view)


cdef enum:
    KEYS, VALUES, ITEMS


@cython.final
@cython.internal
@cython.no_gc
cdef class ViewIterator:
    cdef View view
    cdef tuple keys  # if they are cached
    cdef Py_ssize_t index, step
    cdef int kind

    def __iter__(self):
        return self

    def __next__(self):
        cdef Py_ssize_t index = self.index
        if not 0 <= index < self.view.length:
            raise StopIteration
        self.index = index + self.step
        if self.kind == VALUES:
            return self.view.item_at(index)
        if self.keys is not None:
            key = self.keys[index]
        else:
            key = read(self.view.image, row_word(self.view.image, &self.view.table, index))
        return key if self.kind == KEYS else (key, self.view.item_at(index))

    def __length_hint__(self):
        return self.view.length - self.index if self.step > 0 else self.index + 1


cdef ViewIterator iterate(View view, int kind, int step):
    cdef ViewIterator iterator = ViewIterator.__new__(ViewIterator)
    iterator.view, iterator.kind, iterator.step = view, kind, step
    iterator.index = 0 if step > 0 else view.length - 1
    if kind != VALUES and type(view) is FrozenDict:
        shape = find_shape(view.image, &view.table)
        if shape is not None:
            iterator.keys = shape.keys
    return iterator
