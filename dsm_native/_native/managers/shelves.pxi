# The format of shelves. _managers/owned/shelves.py describes their life cycle.
#
#   shelf     the 32-bit offsets of SLOTS cells and of their end, then the cells
#   reference  a number with the bit IN_SHELF; its low six bits are a slot
#
# The two numbers after the last slot's are those of the shelf and its mask. An empty slot has a
# cell of no bytes.

cdef enum:
    SLOTS = 62
    SLOT_MASK = 63
    OFFSETS_BYTES = 4 * (SLOTS + 1)
    IN_SHELF = 61
    SHELF_BYTES = 96 << 10  # a shelf ends with the cell that exceeds this
    SHELVED_VALUE_MAX = 8192  # characters or bytes
    SHELVED_COUNT_MIN = 16
    OPENED_MAX = 4096  # shelves that one call pins
    SLACK = 3  # a shelf may be this many times as large as its live cells


cdef inline bint is_shelved(int64_t number) noexcept:
    return number >> IN_SHELF & 1 and number & SLOT_MASK < SLOTS


cdef inline int64_t find_shelf(int64_t reference) noexcept:
    return reference - (reference & SLOT_MASK) + SLOTS


cdef inline bint fits_shelf(object entry, Py_ssize_t size_min) except -1:
    return ((type(entry) is str or type(entry) is bytes)
            and size_min < len(entry) <= SHELVED_VALUE_MAX)


def build_shelves(list entries not None, Py_ssize_t size_min, numbers):
    """Replace the entries longer than `size_min` with references, if enough of them fit shelves.

    Returns the objects to store, by number. `numbers` yields the first reference of each shelf.
    """
    cdef CellWriter writer = CellWriter.__new__(CellWriter)
    cdef Py_ssize_t slot, count, left = 0, at = 0
    cdef int64_t first
    cdef dict objects = {}
    for entry in entries:
        left += fits_shelf(entry, size_min)
    if left < SHELVED_COUNT_MIN:
        return objects
    while left:
        first, count, writer.size = next(numbers), 0, 0
        writer.extend(OFFSETS_BYTES)
        for slot in range(SLOTS + 1):
            (<uint32_t *>writer.start)[slot] = writer.size
            if left and slot < SLOTS and writer.size < SHELF_BYTES:
                while not fits_shelf(entries[at], size_min):
                    at += 1
                writer.add(entries[at])
                entries[at] = first + slot
                count, left = count + 1, left - 1
        objects[first + SLOTS] = writer.start[:writer.size]
        objects[first + SLOTS + 1] = (<int64_t>1 << count) - 1
    return objects


def group_references(entries):
    """Return the whole objects that the entries refer to, and a mask of their slots by shelf."""
    cdef int overflow
    cdef list objects = []
    cdef dict masks = {}
    cdef int64_t number, shelf = 0, mask = 0
    for entry in entries:
        number = PyLong_AsLongLongAndOverflow(entry, &overflow) if type(entry) is int else 0
        if number >> 62 != 1:
            continue
        if not is_shelved(number):
            objects.append(entry)
            continue
        if find_shelf(number) != shelf:
            masks[shelf] = mask
            shelf = find_shelf(number)
            mask = masks.get(shelf, 0)
        mask |= <int64_t>1 << (number & SLOT_MASK)
    masks[shelf] = mask
    del masks[0]
    return objects, masks


def compact_shelf(RegionReader region not None, number, int64_t live):
    """Return a shelf with only the slots of the mask, or None if that saves too little."""
    cdef const uint32_t *offsets
    cdef size_t slot, size = 0
    _keep = open_object(region, number, <const void **>&offsets)
    for slot in range(SLOTS):
        size += (live >> slot & 1) * (offsets[slot + 1] - offsets[slot])
    if size * SLACK >= offsets[<size_t>SLOTS] - offsets[0]:
        return None
    cdef CellWriter writer = CellWriter.__new__(CellWriter)
    writer.extend(OFFSETS_BYTES)
    for slot in range(SLOTS + 1):
        (<uint32_t *>writer.start)[slot] = writer.size
        if live >> slot & 1:
            size = offsets[slot + 1] - offsets[slot]
            memcpy(writer.extend(size), <const char *>offsets + offsets[slot], size)
    return writer.start[:writer.size]


@cython.final
@cython.internal
@cython.no_gc
cdef class Resolver:
    """Follows one thread's references, or raises MissingPartError. It pins their shelves."""

    cdef dict opened  # the address and pin of each; a sorted list returns to them at random
    cdef int64_t shelf
    cdef const uint32_t *offsets

    cdef int open(self, RegionReader region, object shelf) except -1:
        self.shelf = 0
        if self.opened is None or len(self.opened) == OPENED_MAX:
            self.opened = {}
        cdef tuple known = self.opened.get(shelf)
        if known is None:
            pin = open_object(region, shelf, <const void **>&self.offsets)
            self.opened[shelf] = <size_t>self.offsets, pin
        else:
            self.offsets = <const uint32_t *><size_t>known[0]
        self.shelf = shelf
        return 0

    cdef const char *find_cell(self, RegionReader region, int64_t reference) except NULL:
        cdef size_t slot = reference & SLOT_MASK
        if find_shelf(reference) != self.shelf:
            self.open(region, find_shelf(reference))
        if self.offsets[slot] == self.offsets[slot + 1]:
            raise MissingPartError
        return <const char *>self.offsets + self.offsets[slot]

    cdef object load(self, RegionReader region, int64_t reference):
        if is_shelved(reference):
            return decode_cell(self.find_cell(region, reference))
        region_ready(region)
        entry = region.look_up(reference, None)
        if entry is None:
            raise MissingPartError
        return entry


def load_shelved(RegionReader region not None, list entries not None):
    """Return a list's entries, with those from shelves in place of their references."""
    cdef Resolver resolver = Resolver.__new__(Resolver)
    return [resolver.load(region, entry) if is_reference(entry) and is_shelved(entry) else entry
            for entry in entries]


def load_referent(RegionReader region not None, int64_t reference, default):
    """Return the entry that a reference stands for, or the default if it has been freed."""
    try:
        return (<Resolver>Resolver.__new__(Resolver)).load(region, reference)
    except MissingPartError:
        return default
