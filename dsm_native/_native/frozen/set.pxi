# Part of frozen.pyx: FrozenSet.


cdef inline bint is_set(object value) noexcept:
    return isinstance(value, (set, frozenset, FrozenSet))


cdef inline object as_set(object items):
    return items if is_set(items) else set(items)


cdef bint is_subset(object part, object whole) except -1:
    return len(part) <= len(whole) and all(map(whole.__contains__, part))


cdef object compare_sets(object left, object right, int operation):
    if not isinstance(right, abc.Set):
        return NotImplemented
    if operation == Py_NE:
        return len(left) != len(right) or not is_subset(left, right)
    if not PyObject_RichCompareBool(len(left), len(right), operation):
        return False
    return is_subset(left, right) if len(left) <= len(right) else is_subset(right, left)


cdef object iterate_common(object left, object right):
    # The time follows the smaller set.
    if is_set(right) and len(right) > len(left):
        left, right = right, left
    return filter(left.__contains__, right)


@cython.final
@cython.no_gc
cdef class FrozenSet(View):
    """A read-only set in shared memory. Its operations return built-in sets.

    Args:
        items: Any iterable of keys.

    Raises:
        KeyTypeError: If an item has an unsupported type.
    """

    def __init__(self, items=(), /):
        self.create(items, NO_STREAM if type(items) is set else SET)

    cdef object collect(self, object items):
        return frozenset(items) if self.word & TAG_MASK == FROZENSET else set(items)

    def __contains__(self, key):
        return find_key(self, frozenset(key) if isinstance(key, (set, FrozenSet)) else key) >= 0

    def __iter__(self):
        return iterate(self, KEYS, 1)

    def __hash__(self):
        if self.word & TAG_MASK != FROZENSET:
            raise TypeError("unhashable type: a FrozenSet that was not a frozenset")
        return hash(frozenset(self))

    def copy(self):
        """Return a built-in set with the same items."""
        return self.collect(self)

    def isdisjoint(self, other, /):
        """Return whether no item of `other` is in this set."""
        for _ in iterate_common(self, other):
            return False
        return True

    def issubset(self, other, /):
        """Return whether every item of this set is in `other`."""
        return is_subset(self, as_set(other))

    def issuperset(self, other, /):
        """Return whether every item of `other` is in this set."""
        return all(map(self.__contains__, other))

    def union(self, *others):
        """Return the items that are in this set or in any of the others."""
        return self.collect(chain(self, *others))

    def intersection(self, *others):
        """Return the items that are in this set and in all of the others."""
        common = self
        for other in others:
            common = set(iterate_common(common, other))
        return self.collect(common)

    def difference(self, *others):
        """Return the items of this set that are in none of the others."""
        rest = self
        for other in others:
            rest = filterfalse(as_set(other).__contains__, rest)
        return self.collect(rest)

    def symmetric_difference(self, other, /):
        """Return the items that are in exactly one of the two sets."""
        return self.copy().symmetric_difference(other)

    def __richcmp__(self, other, int operation):
        return compare_sets(self, other, operation)

    def __and__(self, other):
        return self.intersection(other) if is_set(other) else NotImplemented

    def __or__(self, other):
        return self.union(other) if is_set(other) else NotImplemented

    def __sub__(self, other):
        return self.difference(other) if is_set(other) else NotImplemented

    def __xor__(self, other):
        return self.symmetric_difference(other) if is_set(other) else NotImplemented

    def __rand__(self, other):
        if isinstance(other, set) and is_assigning("&="):
            other.intersection_update(list(iterate_common(other, self)))
            return other
        return other.intersection(iterate_common(other, self)) if is_set(other) else NotImplemented

    def __ror__(self, other):
        if isinstance(other, set) and is_assigning("|="):
            other.update(self)
            return other
        return other.union(self) if is_set(other) else NotImplemented

    def __rsub__(self, other):
        if isinstance(other, set) and is_assigning("-="):
            other.difference_update(list(iterate_common(other, self)))
            return other
        return other.difference(iterate_common(other, self)) if is_set(other) else NotImplemented

    def __rxor__(self, other):
        if isinstance(other, set) and is_assigning("^="):
            other.symmetric_difference_update(self)
            return other
        return other.symmetric_difference(self) if is_set(other) else NotImplemented

    def __array_ufunc__(self, ufunc, method, *inputs, **options):
        # In `array -= view`, `is_assigning` would also be true for each set in the array.
        if not any([item is self for item in inputs]):
            return NotImplemented
        operands = [item.copy() if type(item) is FrozenSet else item for item in inputs]
        return getattr(ufunc, method)(*operands, **options)

    cdef object refuse_update(self):
        # For a frozenset, `|=` is no write: it binds the name to a new set.
        return NotImplemented if self.word & TAG_MASK == FROZENSET else refuse_write(self)

    def __iand__(self, other):
        return self.refuse_update()

    def __ior__(self, other):
        return self.refuse_update()

    def __isub__(self, other):
        return self.refuse_update()

    def __ixor__(self, other):
        return self.refuse_update()

    add = clear = discard = pop = remove = update = WriteMethod()
    difference_update = intersection_update = symmetric_difference_update = WriteMethod()
