# Part of transaction.pyx: finds the values that a transaction has read, changed in place and not
# stored. Every kind of transaction uses it.
#
# A read makes a shallow copy of each container within the value. The commit compares each container
# with its copy. Python skips identical items in that comparison, so an unchanged value runs no
# `__eq__`, and NaN equals itself. The state of other objects is ignored, because reading may change
# it, as a cached property does. The public fields of a dataclass count as a container.
from collections import OrderedDict, defaultdict, deque

cdef enum:
    READS_PER_KEY = 16  # the first and the latest reads of a key are retained until the commit

cdef tuple EMPTY_DEFAULTS = (int, float, str, bool, list, dict, set)


cdef inline bint is_plain(object value) noexcept:
    kind = type(value)
    return (kind is int or kind is str or kind is float or kind is bytes or kind is bool
            or value is None)


cdef object copy_container(object value):
    # Returns a shallow copy of a built-in type, or None. Methods of subclasses are bypassed.
    kind = type(value)
    if kind is dict:
        return (<dict>value).copy()
    if kind is list:
        return (<list>value)[:]
    if kind is OrderedDict or kind is bytearray:
        return value.copy()
    if issubclass(kind, dict):
        return dict(dict.items(value))
    if issubclass(kind, list):
        return [*list.__iter__(value)]
    if issubclass(kind, set):
        return set(value)
    if issubclass(kind, deque):
        return [*deque.__iter__(value)]
    fields = getattr(kind, "__dataclass_fields__", None)
    if fields is None:
        return None
    return {name: getattr(value, name, None) for name in fields if not name.startswith("_")}


cdef bint has_changed(object value, object before) except -1:
    kind = type(value)
    now = value if kind is type(before) else copy_container(value)
    try:
        if kind is defaultdict and value.default_factory in EMPTY_DEFAULTS:
            # A lookup of a missing key adds it.
            now = {key: item for key, item in now.items()
                   if key in before or type(item) is not value.default_factory or item}
        return not now == before
    except Exception:  # an item was replaced by one that cannot be compared, such as an array
        return True


@cython.final
@cython.internal
cdef class Reading:
    """One result of a read, and the copies of its containers."""

    cdef object region, key, value
    cdef list copies  # each container is followed by its copy; None once the value is stored

    cdef int copy_containers(self) except -1:
        cdef list left = [self.value]
        cdef set seen = None  # most values have no parts to search
        self.copies = []
        while left:
            part = left.pop()
            if issubclass(type(part), tuple):
                items = tuple.__iter__(part)
            else:
                copy = copy_container(part)
                if copy is None:
                    continue
                self.copies.append(part)
                self.copies.append(copy)
                if type(copy) is set or type(copy) is bytearray:
                    continue
                items = copy if type(copy) is list else copy.values()
            for item in items:
                if is_plain(item):
                    continue
                if seen is None:
                    seen = {id(self.value)}
                if (address := id(item)) not in seen:
                    seen.add(address)
                    left.append(item)
        return 0

    cdef bint is_changed(self) except -1:
        cdef Py_ssize_t i
        if self.copies is not None:
            for i in range(0, len(self.copies), 2):
                if has_changed(self.copies[i], self.copies[i + 1]):
                    return True
        return False


@cython.final
cdef class ReadValues:
    """The mutable values that one transaction has read and not written since.

    A `slot` is any hashable object that identifies a key and its region.
    """

    cdef dict by_slot  # slot → list of Reading
    cdef dict by_address  # id of a value → its latest Reading

    def __cinit__(self):
        self.by_slot = {}
        self.by_address = {}

    cpdef watch(self, slot, region, key, value):
        """Record the state of a value that a read returns."""
        cdef Reading reading
        cdef list readings
        if is_plain(value):
            return
        reading = Reading.__new__(Reading)
        reading.region, reading.key, reading.value = region, key, value
        reading.copy_containers()
        if not reading.copies:
            return
        readings = self.by_slot.setdefault(slot, [])
        readings.append(reading)
        self.by_address[id(value)] = reading
        if len(readings) > READS_PER_KEY:
            reading = readings.pop(READS_PER_KEY // 2)
            if reading.is_changed():  # it takes the place of the first one
                reading, readings[0] = readings[0], reading
            self.by_address.pop(id(reading.value), None)

    cpdef note_write(self, slot, value):
        """Record that a key was stored or deleted. `value` may have been read from another key."""
        cdef Reading reading = self.by_address.pop(id(value), None)
        if reading is not None:
            reading.copies = None
        for reading in self.by_slot.pop(slot, ()):
            self.by_address.pop(id(reading.value), None)

    def find_change(self):
        """Return the error for a value that was changed in place, or None."""
        cdef Reading reading
        for readings in list(self.by_slot.values()):
            for reading in readings:
                if reading.is_changed():
                    return UsageError(
                        f"cannot commit the transaction: the value of {reading.key!r} of region "
                        f"{reading.region!r} was changed in place, which changes only a copy. "
                        "Nothing was changed; assign the value to its key, or copy it before you "
                        "change it")
        return None
