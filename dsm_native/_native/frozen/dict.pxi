# Part of frozen.pyx: FrozenDict and its views.


cdef inline bint is_counter(object value) except -1:
    if type(value) is FrozenDict:
        return (<View>value).word & TAG_MASK == COUNTER
    return type(value) is not dict and isinstance(value, Counter)


@cython.final
@cython.internal
cdef class SubclassMember:
    """A method or property that a view has only if it was one of these subclasses of dict."""

    cdef object member, name
    cdef tuple kinds

    def __init__(self, name, member, *kinds):
        self.name, self.member, self.kinds = name, member, kinds

    def __get__(self, view, kind):
        if view is None:
            if isinstance(self.member, property):
                # `dataclasses` of Python 3.12 would treat each view as a defaultdict.
                raise AttributeError(f"type object 'FrozenDict' has no attribute {self.name!r}")
            return self.member
        if view.__class__ not in self.kinds:
            raise AttributeError(f"cannot use {self.name}: this FrozenDict does not stand for a "
                                 f"{self.kinds[0].__name__}")
        if isinstance(self.member, property):
            return self.member.fget(view)
        return MethodType(self.member, view)


cdef dict empty_views = {}  # by factory


def _get_factory(View view not None):
    return DICT_CLASSES[read_dict_class(view.image, &view.row)]


def _read_missing(View view not None, key):
    """Return the value for an absent key, without adding it."""
    cdef unsigned tag = view.word & TAG_MASK
    if tag == COUNTER:
        return 0
    factory = _get_factory(view) if tag == OTHER_DICT else None
    if factory is None or factory is OrderedDict:
        raise KeyError(key)
    if factory is not list and factory is not set and factory is not dict:
        return factory()
    if factory not in empty_views:
        empty_views[factory] = freeze_value(factory(), True)
    cdef View empty = empty_views[factory]
    return read(empty.image, empty.word)  # a new view, because each key has its own default


@cython.final
@cython.no_gc
cdef class FrozenDict(View):
    """A read-only dict in shared memory. `freeze` describes how its values are stored.

    Args:
        items: A mapping, or any iterable of pairs. Each pair is frozen when it is produced.
        **named: Further items.

    Raises:
        KeyTypeError: If a key has an unsupported type. `freeze` lists the other errors.
    """

    def __init__(self, items=(), /, **named):
        if type(items) is dict and not named:
            self.create(items, NO_STREAM)
            return
        pairs = ((key, items[key]) for key in items.keys()) if hasattr(items, "keys") else items
        self.create(chain(pairs, named.items()), DICT)

    @classmethod
    def fromkeys(cls, keys, value=None, /):
        """Return a frozen dict in which all keys have the same value."""
        return cls(dict.fromkeys(keys, value))

    def __getitem__(self, key):
        cdef int64_t index = find_key(self, key)
        if index >= 0:
            return self.item_at(index)
        if self.word & TAG_MASK == DICT:
            raise KeyError(key)
        return _read_missing(self, key)

    def get(self, key, default=None):
        """Return the key's value, or `default` if the key is absent."""
        cdef int64_t index = find_key(self, key)
        return default if index < 0 else self.item_at(index)

    def __contains__(self, key):
        return find_key(self, key) >= 0

    def __iter__(self):
        check_json_hook()
        return iterate(self, KEYS, 1)

    def __reversed__(self):
        return iterate(self, KEYS, -1)

    def keys(self):
        """Return a set-like view of the keys."""
        return attach_part(_FrozenKeys.__new__(_FrozenKeys), self, KEYS)

    def values(self):
        """Return a view of the values."""
        return attach_part(_FrozenValues.__new__(_FrozenValues), self, VALUES)

    def items(self):
        """Return a set-like view of the pairs."""
        return attach_part(_FrozenItems.__new__(_FrozenItems), self, ITEMS)

    def copy(self):
        """Return a `dict` with the same items. Containers among the values stay frozen."""
        cdef Shape shape = find_shape(self.image, &self.table)
        cdef dict items
        if shape is None:
            items = dict(iterate(self, ITEMS, 1))
        else:
            items = PyDict_Copy(shape.template)
            for index in range(self.length):
                items[shape.keys[index]] = self.item_at(index)
        if self.image is None:
            return items
        return convert_dict(self.image, self.word & TAG_MASK, &self.row, items)

    def __eq__(self, other):
        if not isinstance(other, (dict, FrozenDict)):
            return NotImplemented
        if is_counter(self) and is_counter(other):  # a count of 0 equals a missing key
            for key in chain(self, other):
                if self[key] != other[key]:
                    return False
            return True
        if len(other) != self.length:
            return False
        if not self.is_same(other):
            if self.word & TAG_MASK == OTHER_DICT and self.__class__ is OrderedDict:
                if isinstance(other, OrderedDict) and list(self) != list(other):
                    return False
            for key, value in other.items():
                if not has_item(self, key, value):
                    return False
        return True

    def __or__(self, other):
        if not isinstance(other, (dict, FrozenDict)):
            return NotImplemented
        return self.copy() | (other.copy() if type(other) is FrozenDict else other)

    def __ror__(self, other):
        return other | self.copy() if isinstance(other, dict) else NotImplemented

    def __setitem__(self, key, value):
        refuse_write(self)

    def __delitem__(self, key):
        refuse_write(self)

    def __ior__(self, other):
        refuse_write(self)

    clear = pop = popitem = setdefault = update = WriteMethod()
    __missing__ = SubclassMember("__missing__", _read_missing, Counter, defaultdict)
    default_factory = SubclassMember("default_factory", property(_get_factory), defaultdict)
    elements = SubclassMember("elements()", Counter.elements, Counter)
    most_common = SubclassMember("most_common()", Counter.most_common, Counter)
    move_to_end = SubclassMember("move_to_end()", WriteMethod(), OrderedDict)
    total = SubclassMember("total()", Counter.total, Counter)


cdef bint has_item(View view, object key, object value) except -1:
    cdef int64_t index = find_key(view, key)
    return index >= 0 and PyObject_RichCompareBool(view.item_at(index), value, Py_EQ)


@cython.no_gc
cdef class _DictPart:
    cdef FrozenDict view
    cdef int kind

    cdef inline FrozenDict get_view(self):
        if self.view is None:
            raise TypeError(f"cannot use the {type(self).__name__}: it belongs to no FrozenDict")
        return self.view

    def __len__(self):
        return self.get_view().length

    def __iter__(self):
        return iterate(self.get_view(), self.kind, 1)

    def __reversed__(self):
        return iterate(self.get_view(), self.kind, -1)

    def __repr__(self):
        if self.view is not None and is_small(self.view):
            return str(self)
        return f"{type(self).__name__}({self.view!r})"

    def __str__(self):
        if self.kind == KEYS:
            return f"dict_keys({[*map(deepcopy, self)]})"
        items = decode_view(self.get_view(), True)
        return str(items.values() if self.kind == VALUES else items.items())

    def __reduce__(self):
        return copyreg.__newobj__, (type(self),), (None, {"_mapping": self.view})

    def __setstate__(self, state):
        # Stored pickles have these class names and this state.
        kind = {_FrozenKeys: KEYS, _FrozenItems: ITEMS}.get(type(self), VALUES)
        if self.view is None:
            attach_part(self, state[1]["_mapping"], kind)

    @classmethod
    def __class_getitem__(cls, parameters):
        return GenericAlias(cls, parameters)

    @property
    def mapping(self):
        return self.view


cdef inline _DictPart attach_part(_DictPart part, FrozenDict view, int kind):
    part.view, part.kind = view, kind
    return part


@cython.final
@cython.no_gc
cdef class _FrozenValues(_DictPart):
    def __contains__(self, value):
        return value in iterate(self.get_view(), VALUES, 1)


@cython.no_gc
cdef class _SetPart(_DictPart):
    """Has the operations of `abc.Set`, from which a compiled class cannot inherit."""

    def _from_iterable(self, items):
        return set(items)

    def isdisjoint(self, other):
        return abc.Set.isdisjoint(self, other)

    def __richcmp__(self, other, int operation):
        return compare_sets(self, other, operation)

    def __and__(self, other):
        return abc.Set.__and__(self, other)

    def __rand__(self, other):
        return abc.Set.__and__(self, other)

    def __or__(self, other):
        return abc.Set.__or__(self, other)

    def __ror__(self, other):
        return abc.Set.__or__(self, other)

    def __sub__(self, other):
        return abc.Set.__sub__(self, other)

    def __rsub__(self, other):
        return abc.Set.__rsub__(self, other)

    def __xor__(self, other):
        return abc.Set.__xor__(self, other)

    def __rxor__(self, other):
        return abc.Set.__xor__(self, other)


@cython.final
@cython.no_gc
cdef class _FrozenKeys(_SetPart):
    def __contains__(self, key):
        return find_key(self.get_view(), key) >= 0


@cython.final
@cython.no_gc
cdef class _FrozenItems(_SetPart):
    def __contains__(self, item):
        is_pair = isinstance(item, tuple) and len(item) == 2
        return is_pair and has_item(self.get_view(), item[0], item[1])
