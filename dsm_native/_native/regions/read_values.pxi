# Part of transaction.pyx: finds the values that a transaction has read, changed in place and not
# stored. Every kind of transaction uses it.
#
# A read makes a shallow copy of each container within the value. The commit compares each container
# with its copy. Python skips identical items in that comparison, so an unchanged value runs no
# `__eq__`, and NaN equals itself. The state of other objects is ignored, because reading may change
# it, as a cached property does. The plain fields of a dataclass count as a container.
from collections import OrderedDict, defaultdict, deque
from types import MemberDescriptorType

cdef enum:
    READS_PER_KEY = 16  # the first and the latest reads of a key are retained until the commit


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
    return copy_fields(value) if hasattr(kind, "__dataclass_fields__") else None


cdef dict copy_fields(object value):
    # Omits what may differ in an unchanged instance: class variables, private fields, fields that
    # `==` ignores, and the results of descriptors.
    from dataclasses import fields  # slow to import, and loaded already
    cdef dict copy = {}
    for field in fields(value):
        if field.compare and not field.name.startswith("_"):
            member = type(getattr(type(value), field.name, None))
            if member is MemberDescriptorType or not hasattr(member, "__get__"):
                copy[field.name] = getattr(value, field.name, None)
    return copy


cdef bint is_empty_default(object item, object factory) except -1:
    # Whether mere lookups in a defaultdict with this factory may have added the item.
    if factory is None or item is None or isinstance(factory, type) and type(item) is not factory:
        return False
    if type(item) is not defaultdict:
        return not item
    for inner in item.values():
        if not is_empty_default(inner, item.default_factory):
            return False
    return True


cdef bint has_changed(object value, object before) except -1:
    kind = type(value)
    now = value if kind is type(before) else copy_container(value)
    try:
        if kind is defaultdict:  # a lookup of a missing key adds it
            now = {key: item for key, item in now.items()
                   if key in before or not is_empty_default(item, value.default_factory)}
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
        cdef Reading reading, stored = self.by_address.pop(id(value), None)
        readings = self.by_slot.pop(slot, ())
        if stored is not None:
            stored.copies = None
        # A new value may derive from any read of the key. One read lacks the changes to the others.
        drops_others = stored is not None and stored in readings
        for reading in readings:
            if drops_others and reading.is_changed():
                self.by_slot.setdefault(slot, []).append(reading)
            else:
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
