# Tracks the objects within pickles, so that a later pickle can refer to them (scale/deliveries.py).
#
# A part is an object with an identity that a pickler meets. Equal pickles have corresponding parts
# at equal positions. A table holds addresses and no references, so its user must know which of
# them are still valid. No object here is safe for several threads at once.
cimport cython
from cpython.mem cimport PyMem_Calloc, PyMem_Free, PyMem_Realloc
from cpython.object cimport Py_TYPE
from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memset


cdef extern from "Python.h":
    object PyObject_GenericGetDict(object value, void *context)

# A place below `PLACES` has one of these meanings.
cdef enum:
    NOWHERE = 0
    EXCLUDED = 1  # the part gets no place, and no reference
    MOVED = 2     # an equal object has replaced the one that was delivered

cdef enum:
    SLOTS_MIN = 8

PLACES = 1 << 32  # a place is the number of a delivery times this, plus an index in that delivery
cdef uint64_t FIRST_PLACE = PLACES

cdef struct Part:
    size_t address
    uint64_t place


cdef inline bint is_constant(object value) noexcept:
    kind = type(value)
    return (kind is int or kind is str or kind is float or kind is bytes or value is None
            or kind is bool)


@cython.final
cdef class PartTable:
    """The address and the place of each part, by position."""

    cdef Part *parts      # with room for half as many as there are slots
    cdef uint32_t *slots  # a hash table of the positions plus one
    cdef size_t count, slot_count

    def __cinit__(self, *others):
        """Take the addresses of other tables in their order, and none of their places."""
        cdef PartTable other
        cdef size_t at
        self.reserve(sum(map(len, others)))
        for other in others:
            for at in range(other.count):
                if self.add(other.parts[at].address) and other.parts[at].place == EXCLUDED:
                    self.parts[self.count - 1].place = EXCLUDED

    def __dealloc__(self):
        PyMem_Free(self.parts)
        PyMem_Free(self.slots)

    def __len__(self):
        return self.count

    cdef int reserve(self, size_t count) except -1:
        cdef size_t slot_count = SLOTS_MIN
        while slot_count < 2 * count:
            slot_count *= 2
        cdef void *parts = NULL
        if count < 0xFFFFFFFFUL:
            parts = PyMem_Realloc(self.parts, slot_count // 2 * sizeof(Part))
        if parts == NULL:
            raise MemoryError()
        self.parts = <Part *>parts
        cdef void *slots = PyMem_Calloc(slot_count, sizeof(uint32_t))
        if slots == NULL:
            raise MemoryError()
        PyMem_Free(self.slots)
        self.slots, self.slot_count = <uint32_t *>slots, slot_count
        self.fill_slots()
        return 0

    cdef void fill_slots(self) noexcept:
        cdef size_t at
        for at in range(self.count):
            self.slot_of(self.parts[at].address)[0] = at + 1

    cdef inline uint32_t *slot_of(self, size_t address) noexcept:
        # The first probes of neighboring objects are neighbors too, which spares cache misses.
        cdef size_t at = address >> 4, step = (address * 0x9E3779B97F4A7C15UL >> 32) | 1
        cdef uint32_t *slot = &self.slots[at & (self.slot_count - 1)]
        while slot[0] and self.parts[slot[0] - 1].address != address:
            at += step
            slot = &self.slots[at & (self.slot_count - 1)]
        return slot

    cdef inline Part *find(self, size_t address) noexcept:
        cdef uint32_t slot = self.slot_of(address)[0]
        return &self.parts[slot - 1] if slot else NULL

    cdef inline bint add(self, size_t address) except -1:
        # Returns whether the address is new.
        cdef uint32_t *slot = self.slot_of(address)
        if slot[0]:
            return False
        if 2 * self.count == self.slot_count:
            self.reserve(2 * self.count)
            slot = self.slot_of(address)
        self.parts[self.count] = Part(address, NOWHERE)
        self.count += 1
        slot[0] = self.count
        return True

    cdef inline bint pair(self, PartTable other, size_t at, Part **own, Part **theirs) noexcept:
        # Finds a position of the shorter table in the other one, and returns whether it is there.
        if self.count <= other.count:
            own[0], theirs[0] = &self.parts[at], other.find(self.parts[at].address)
        else:
            own[0], theirs[0] = self.find(other.parts[at].address), &other.parts[at]
        return own[0] != NULL and theirs[0] != NULL

    def exclude(self, objects):
        """Give the objects no place."""
        cdef Part *part
        for value in objects:
            if (part := self.find(<size_t><void *>value)) != NULL:
                part.place = EXCLUDED

    def list_places(self):
        """Return the places that it has, by address."""
        cdef size_t at
        places = {}
        for at in range(self.count):
            if self.parts[at].place >= FIRST_PLACE:
                places[self.parts[at].address] = self.parts[at].place
        return places

    def compare(self, PartTable other not None):
        """Describe the delivered parts of this table that the other one has too.

        Returns whether there are any, whether one has moved, whether one has an earlier or a
        later place than in the other table, and whether the other table has the places of all.
        """
        cdef Part *own
        cdef Part *theirs
        cdef size_t at
        cdef bint has_any = False, has_moved = False, has_earlier = False, has_later = False
        cdef bint is_covered = True
        for at in range(min(self.count, other.count)):
            if self.pair(other, at, &own, &theirs):
                if own.place > EXCLUDED and theirs.place != EXCLUDED:
                    has_any = True
                    has_moved |= own.place == MOVED
                    has_earlier |= FIRST_PLACE <= own.place < theirs.place
                    has_later |= FIRST_PLACE <= theirs.place < own.place
                    is_covered &= own.place == theirs.place
        return has_any, has_moved, has_earlier, has_later, is_covered

    def take_places(self, PartTable other not None):
        """Fill in the places that the other table has. Return the numbers of their deliveries."""
        cdef Part *own
        cdef Part *theirs
        cdef size_t at
        cdef uint64_t last = 0
        numbers = set()
        for at in range(min(self.count, other.count)):
            if self.pair(other, at, &own, &theirs):
                if own.place == NOWHERE and theirs.place >= FIRST_PLACE:
                    own.place = theirs.place
                    if own.place // FIRST_PLACE != last:
                        last = own.place // FIRST_PLACE
                        numbers.add(last)
        return numbers

    def update_addresses(self, PartTable other not None):
        """Take the addresses from an equal pickle. Return the old and new ones of moved parts."""
        cdef PartTable moved = PartTable()
        cdef size_t at, old, new
        if other.count != self.count:
            raise ValueError("the tables differ in length")
        for at in range(self.count):
            old, new = self.parts[at].address, other.parts[at].address
            if old != new and self.parts[at].place > EXCLUDED:
                moved.add(old)
                moved.add(new)
                self.parts[at].place = MOVED
        if moved.count:
            for at in range(self.count):
                self.parts[at].address = other.parts[at].address
            memset(self.slots, 0, self.slot_count * sizeof(uint32_t))
            self.fill_slots()
        return moved


@cython.final
cdef class PartFinder:
    """Lists the parts of one pickle, as its `persistent_id`.

    It excludes whatever is pickled by name, such as a library's functions and singletons.
    """

    cdef readonly PartTable table
    cdef readonly list objects  # while they are alive, no other object has one of their addresses
    cdef dict rules
    cdef object has_identity
    cdef bint may_be_named      # for the last part, until the pickler meets another object

    def __cinit__(self, has_identity):
        self.has_identity, self.rules = has_identity, {}
        self.start()

    def start(self):
        """Begin a pickle, and return its `persistent_id`."""
        self.table, self.objects, self.may_be_named = PartTable(), [], False
        return self.meet

    @cython.binding(False)
    def meet(self, value, /):
        kind = type(value)
        if self.may_be_named and kind is str:  # a reduction would start with a callable
            self.table.parts[self.table.count - 1].place = EXCLUDED
        self.may_be_named = False
        if is_constant(value):
            return None
        cdef bint is_container = kind is dict or kind is list or kind is set or kind is bytearray
        if kind is tuple or kind is frozenset:
            for item in value:
                if not is_constant(item) and not isinstance(item, type):
                    is_container = True
                    break
            else:
                return None
        elif not is_container:
            if (rule := self.rules.get(<size_t><void *>kind)) is None:
                rule = self.rules[<size_t><void *>kind] = self.has_identity(kind)
            if not rule:
                return None
        if self.table.add(<size_t><void *>value):
            self.objects.append(value)
            self.may_be_named = not is_container
            if Py_TYPE(value).tp_dictoffset:  # `PartPlacer` creates it, which may change a pickle
                PyObject_GenericGetDict(value, NULL)
        return None


@cython.final
cdef class PartPlacer:
    """As a `persistent_id`, refers to the parts that have a place, and gives the others one.

    The pickle must end with `objects`, whose first item is at the place `first`.
    """

    cdef readonly list objects
    cdef readonly set referred  # the places of the classes that the pickle uses
    cdef PartTable table
    cdef dict classes           # their places, by id
    cdef uint64_t first

    def __cinit__(self, PartTable table not None, dict classes not None, uint64_t first):
        self.table, self.classes, self.first = table, classes, first
        self.objects, self.referred = [], set()

    def start(self):
        """Begin a pickle, and return its `persistent_id`."""
        for value in self.objects:
            self.table.find(<size_t><void *>value).place = NOWHERE
        self.objects.clear()
        self.referred.clear()
        return self.meet

    @cython.binding(False)
    def meet(self, value, /):
        cdef Part *part
        if is_constant(value):
            return None
        if isinstance(value, type):
            if (place := self.classes.get(<size_t><void *>value)) is not None:
                self.referred.add(place)
            return place
        if (part := self.table.find(<size_t><void *>value)) == NULL:
            return None
        if FIRST_PLACE <= part.place < self.first:
            return part.place
        if part.place == NOWHERE:
            part.place = self.first + len(self.objects)
            self.objects.append(value)
        if Py_TYPE(value).tp_dictoffset:  # an unpickled instance gets another dict
            attributes = PyObject_GenericGetDict(value, NULL)
            part = self.table.find(<size_t><void *>attributes)
            if part != NULL and part.place == NOWHERE:
                part.place = EXCLUDED
        return None
