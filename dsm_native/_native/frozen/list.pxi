# Part of frozen.pyx: FrozenList.


@cython.final
@cython.no_gc
cdef class FrozenList(View):
    """A read-only list in shared memory. A slice is another view, and takes constant time.

    Args:
        items: Any iterable. Each item is frozen when it is produced.

    Raises:
        ValueTypeError: If an item cannot be pickled. `freeze` lists the other errors.
    """

    def __init__(self, items=(), /):
        if type(items) is tuple:
            items = list(items)
        self.create(items, NO_STREAM if type(items) is list or type(items) is FrozenList else LIST)

    def __getitem__(self, index):
        if type(index) is slice:
            return self.cut(index)
        if type(index) is not int and not PyIndex_Check(index):
            raise TypeError(f"list indices must be integers or slices, not {type(index).__name__}")
        cdef Py_ssize_t place = PyNumber_AsSsize_t(index, IndexError)
        if place < 0:
            place += self.length
        if not 0 <= place < self.length:
            raise IndexError("list index out of range")
        return self.item_at(place)

    cdef FrozenList cut(self, object bounds):
        cdef FrozenList part = FrozenList.__new__(FrozenList)
        cdef Py_ssize_t start, stop, step
        PySlice_GetIndicesEx(bounds, self.length, &start, &stop, &step, &part.length)
        part.image, part.word, part.row = self.image, self.word, self.row
        part.start = self.start + start * self.step
        part.step = self.step * step if part.length > 1 else 1
        return part

    def __iter__(self):
        return iterate(self, VALUES, 1)

    def __reversed__(self):
        return iterate(self, VALUES, -1)

    def __contains__(self, value):
        for place in range(self.length):
            if self.has_at(place, value):
                return True
        return False

    cdef inline bint has_at(self, Py_ssize_t place, object value) except -1:
        cdef uint64_t word = self.word_at(place)
        cdef int is_equal = compare_in_place(self.image, word, value)
        if is_equal != UNDECIDED:
            return is_equal
        return PyObject_RichCompareBool(read(self.image, word), value, Py_EQ)

    def index(self, value, start=0, stop=sys.maxsize, /):
        """Return the first position of a value between `start` and `stop`, or raise ValueError."""
        for place in range(self.length)[start:stop]:
            if self.has_at(place, value):
                return place
        raise ValueError(f"{short_repr(value)} is not in list")

    def count(self, value, /):
        """Return the number of items that equal a value."""
        cdef Py_ssize_t total = 0
        for place in range(self.length):
            total += self.has_at(place, value)
        return total

    def copy(self):
        """Return a `list` with the same items. Containers among them stay frozen."""
        return list(self)

    def __richcmp__(self, other, int operation):
        cdef bint is_equality = operation == Py_EQ or operation == Py_NE
        if not isinstance(other, (list, FrozenList)):
            return NotImplemented
        if not self.is_same(other) and not (is_equality and len(other) != self.length):
            for left, right in zip(self, other):
                if not PyObject_RichCompareBool(left, right, Py_EQ):
                    if is_equality:
                        return operation == Py_NE
                    return PyObject_RichCompare(left, right, operation)
        return PyObject_RichCompare(self.length, len(other), operation)

    def __add__(self, other):
        return [*self, *other] if isinstance(other, (list, FrozenList)) else NotImplemented

    def __radd__(self, other):
        if not isinstance(other, list) or is_assigning("+="):  # the list then extends itself
            return NotImplemented
        return [*other, *self]

    def __mul__(self, times):
        return PyNumber_Multiply(list(self), times)

    def __rmul__(self, times):
        return PyNumber_Multiply(times, list(self))

    def __setitem__(self, index, value):
        refuse_write(self)

    def __delitem__(self, index):
        refuse_write(self)

    def __iadd__(self, other):
        refuse_write(self)

    def __imul__(self, times):
        refuse_write(self)

    append = clear = extend = insert = pop = remove = reverse = sort = WriteMethod()
