# Part of frozen.pyx: measures and writes the containers of `freeze(attributes=True)`.
#
# They become the items of one root list, their *owner*. The view of such an item is pickled as its
# owner and its index, so one pickle holds the image once. `frozen/attributes.py` selects them.

cdef enum:
    NOT_PLAIN = -1
    ITEMS_MAX = 1 << 30  # repeated parts count each time, so the exact sum could overflow


@cython.final
cdef class Survey:
    """Counts the items of containers that hold only plain data. One thread may use it.

    Args:
        private: The containers that must stay writable.
        is_plain: Decides for a value of a type that the writer leaves to the codec.
        plain_types: The types that need no such call. `is_plain` may add to them.
    """

    cdef WordMap counts  # by address: the count plus 2, or 1 if unfinished or not plain
    cdef list retained
    cdef object is_plain
    cdef set plain_types
    cdef uint64_t steps

    def __init__(self, private, is_plain, set plain_types not None):
        self.counts, self.retained = WordMap(), list(private)
        self.is_plain, self.plain_types = is_plain, plain_types
        for container in self.retained:
            self.counts.find(<uint64_t><PyObject *>container)[0] = NOT_PLAIN + 2

    def count_items(self, value):
        """Return the number of items, with the nested ones, or -1 if the value is not plain."""
        return self.count(value, 1)

    cdef int64_t count(self, object value, int depth) except -2:
        cdef bint is_repeated = Py_REFCNT(value) > OWN_REFERENCES or depth == 1
        kind = type(value)
        if kind is str or kind is int or kind is float or kind in self.plain_types:
            return 0
        if kind is not dict and kind is not list and kind not in CONTAINER_TYPES:
            return 0 if self.is_plain(value) else NOT_PLAIN
        if not is_repeated:
            return self.count_container(value, depth + 1)
        cdef uint64_t *known = self.counts.find(<uint64_t><PyObject *>value)
        if known[0]:
            return <int64_t>known[0] - 2
        known[0] = NOT_PLAIN + 2  # the answer for a cycle
        self.retained.append(value)
        cdef int64_t total = self.count_container(value, depth + 1)
        self.counts.find(<uint64_t><PyObject *>value)[0] = total + 2
        return total

    cdef int64_t count_container(self, object items, int depth) except -2:
        cdef int64_t total = len(items), nested
        kind = type(items)
        self.steps += 1
        if self.steps & 0xFFFF == 0:
            PyErr_CheckSignals()
        if depth >= NESTING_MAX or not can_store_class(items):
            return NOT_PLAIN
        if kind is not list and kind is not tuple:
            for key in items:
                if type(key) is not str and type(key) is not int and not self.is_key(key, depth):
                    return NOT_PLAIN
            if kind is set or kind is frozenset:
                return total
            items = items.values()
        for item in items:
            nested = self.count(item, depth)
            if nested == NOT_PLAIN:
                return NOT_PLAIN
            total += nested
        return min(total, <int64_t>ITEMS_MAX)

    cdef bint is_key(self, object key, int depth) except -1:
        try:
            hash_key(key, 0, depth)
        except (KeyTypeError, NestingTooDeepError):
            return False
        return self.count(key, depth) != NOT_PLAIN


cdef inline bint can_store_class(object items) except -1:
    kind = type(items)
    if kind is defaultdict:
        return find_dict_class(items) >= 0
    return not ((kind is Counter or kind is OrderedDict) and vars(items))


def freeze_containers(list containers not None, list candidates not None, draft=None):
    """Write containers into one image, which is placed as that of `freeze_value` is.

    Returns the candidates that are among them or their parts, and a view of each container and
    then of each such candidate.
    """
    cdef Writer writer = Writer(None, draft and draft.create_scratch())
    cdef uint64_t word
    cdef list found = []
    writer.keep_classes()
    for container in containers:
        writer.stack.push(writer.write(container))
    for container in candidates:  # the list's reference has put each written one into `seen`
        if writer.seen.count and writer.seen.probe(<uint64_t><PyObject *>container)[0]:
            word = writer.recall(<PyObject *>container)
            writer.stack.push(word)
            found.append(container)
    cdef Image image = writer.finish(writer.pop_row(0) << TAG_BITS | LIST).place()
    owner = read(image, image.root)
    return found, [load_attribute(owner, index) for index in range(len(owner))]


def load_attribute(containers not None, Py_ssize_t index):
    """Unpickle a container of an object that was frozen with its attributes."""
    if type(containers) is not FrozenList and isinstance(containers, StandIn):
        return containers
    cdef FrozenList owner = containers
    item = owner[index] if 0 <= index < owner.length else None
    if not isinstance(item, View):
        fail("an attribute is not a container")
    (<View>item).owner, (<View>item).index = owner, index
    return item
