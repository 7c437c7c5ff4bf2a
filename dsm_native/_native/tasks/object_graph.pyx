# Searches the objects that some values refer to, nearest first, without pickling them.
#
# A search follows the references that the garbage collector sees. `rule_for(kind)` adjusts that for
# the instances of one type (shipping/sharing.py). It returns False to ignore them, True to follow
# their references, or a function that returns the parts of one instance.
#
# A search holds a reference to each object that it has met, so no address is reused meanwhile.
cimport cython
from cpython.dict cimport PyDict_Next
from cpython.mem cimport PyMem_Calloc, PyMem_Free, PyMem_Realloc
from cpython.object cimport Py_TYPE, PyObject, PyObject_TypeCheck, PyTypeObject
from dsm_native._native.free_threading cimport HAS_GIL
from dsm_native._native.values.cpython_api cimport Class, PyBaseObject_Type, class_attribute

from weakref import getweakrefcount


cdef extern from "Python.h":
    bint PyObject_IS_GC(object value)
    Py_ssize_t Py_REFCNT(PyObject *value)
    Py_ssize_t Py_SIZE(PyObject *value)
    PyObject **PySequence_Fast_ITEMS(PyObject *sequence)
    PyObject *PyList_GET_ITEM(object values, Py_ssize_t index)

cdef enum:
    FLAT_TUPLE_MAX = 16  # items that are cheaper to check again than to remember
    SLOTS_MIN = 64
    NO_ROOT = -1
    SETTLED_PARTS_MAX = 200

cdef struct Visit:
    PyObject *value
    Py_ssize_t root


cdef inline bint is_atom(object value) noexcept:
    kind = type(value)
    return (kind is int or kind is str or kind is float or kind is bytes or value is None
            or kind is bool or isinstance(value, type))


cdef int add_part(PyObject *part, void *found) except -1:
    if is_atom(<object>part):
        return 0
    if type(<object>part) is tuple and len(<tuple>part) <= FLAT_TUPLE_MAX:
        for item in <tuple>part:
            if not is_atom(item):
                break
        else:
            return 0
    (<list>found).append(<object>part)
    return 0


@cython.final
cdef class Search:
    """Attributes each object to the root from which it is reached first."""

    cdef list found         # the objects in the order of their discovery
    cdef Py_ssize_t *roots  # the root of each
    cdef Py_ssize_t root_count, root_capacity
    cdef Visit *visits      # a hash table of the objects that have several references
    cdef size_t slots, used
    cdef dict rules
    cdef object rule_for, last_kind, last_rule

    def __cinit__(self, list values, rule_for):
        cdef Py_ssize_t root = 0
        self.found, self.rules, self.rule_for = [], {}, rule_for
        for value in values:
            add_part(<PyObject *>value, <void *>self.found)
            self.assign_root(root)
            root += 1
        if self.root_count:  # most values need a slot, because several lists refer to them
            self.grow(2 * self.root_count)

    def __dealloc__(self):
        PyMem_Free(self.visits)
        PyMem_Free(self.roots)

    cdef inline int assign_root(self, Py_ssize_t root) except -1:
        # Sets the root of the objects that were found since the last call.
        cdef Py_ssize_t at, count = len(self.found)
        cdef void *roots
        if count > self.root_capacity:
            roots = PyMem_Realloc(self.roots, 2 * count * sizeof(Py_ssize_t))
            if roots == NULL:
                raise MemoryError()
            self.roots, self.root_capacity = <Py_ssize_t *>roots, 2 * count
        for at in range(self.root_count, count):
            self.roots[at] = root
        self.root_count = count
        return 0

    cdef inline Visit *slot_of(self, PyObject *value) noexcept:
        cdef size_t at = <size_t>value * 0x9E3779B97F4A7C15UL >> 32
        while self.visits[at & (self.slots - 1)].value not in (NULL, value):
            at += 1
        return &self.visits[at & (self.slots - 1)]

    cdef int grow(self, size_t least) except -1:
        cdef Visit *old = self.visits
        cdef size_t at, count = self.slots, slots = SLOTS_MIN
        while slots < least:
            slots *= 2
        cdef Visit *visits = <Visit *>PyMem_Calloc(slots, sizeof(Visit))
        if visits == NULL:
            raise MemoryError()
        self.visits, self.slots = visits, slots
        for at in range(count):
            if old[at].value != NULL:
                self.slot_of(old[at].value)[0] = old[at]
        PyMem_Free(old)
        return 0

    cdef Visit *visit(self, Py_ssize_t at) except? NULL:
        # Returns the earlier visit of an object, or else adds its parts and returns NULL.
        cdef Visit *slot
        cdef bint may_recur = Py_REFCNT(PyList_GET_ITEM(self.found, at)) > 2  # a parent and `found`
        cdef Py_ssize_t root = self.roots[at]
        value, rule = self.found[at], None
        kind = type(value)
        if kind is dict or kind is list or kind is tuple:
            rule = True
        elif kind is self.last_kind:
            rule = self.last_rule
        else:
            if (rule := self.rules.get(<size_t><void *>kind)) is None:
                rule = self.rules[<size_t><void *>kind] = self.rule_for(kind)
            self.last_kind, self.last_rule = kind, rule
        if rule is False:
            return NULL
        if may_recur:
            if 2 * self.used >= self.slots:
                self.grow(4 * self.slots)
            slot = self.slot_of(<PyObject *>value)
            if slot.value != NULL:
                return slot
            slot.value, slot.root = <PyObject *>value, root
            self.used += 1
        if rule is not True:
            for part in rule(value):
                add_part(<PyObject *>part, <void *>self.found)
        elif PyObject_IS_GC(value):
            with cython.critical_section(value):
                Py_TYPE(value).tp_traverse(<PyObject *>value, add_part, <void *>self.found)
        self.assign_root(root)
        return NULL


def have_in_common(rule_for, matters, list values):
    """Return whether two of the values refer to one object for which `matters` returns True."""
    cdef Py_ssize_t at = 0
    cdef Visit *earlier
    for value in values:
        if not is_atom(value):
            break
    else:
        return False
    cdef Search search = Search(values, rule_for)
    while at < len(search.found):
        earlier = search.visit(at)
        if earlier != NULL and earlier.root not in (NO_ROOT, search.roots[at]):
            if matters(search.found[at]):
                return True
            earlier.root = NO_ROOT
        at += 1
    return False


cdef Py_ssize_t count_settled(PyObject *value, bint is_private, Py_ssize_t budget) except -2:
    # Returns the budget less the value's size, or -1 if that is too large or if other code could
    # change the value. `is_private` says that only the caller can reach the value's parent.
    cdef Py_ssize_t at = 0
    cdef PyObject *key
    cdef PyObject *item
    is_private = is_private and Py_REFCNT(value) == 1
    kind, budget = type(<object>value), budget - 1
    if kind is str or kind is bytes:
        budget -= len(<object>value) // 4
    elif kind is tuple or (kind is list and is_private):
        while budget >= 0 and at < Py_SIZE(value):
            budget = count_settled(PySequence_Fast_ITEMS(value)[at], is_private, budget)
            at += 1
    elif kind is dict and is_private:
        while budget >= 0 and PyDict_Next(<object>value, &at, &key, &item):
            budget = count_settled(item, True, count_settled(key, True, budget))
    elif not is_atom(<object>value):
        if budget < 0 or not is_private or not is_plain_instance(<object>value):
            return -1
        Py_TYPE(<object>value).tp_traverse(value, count_attribute, &budget)
    return max(budget, -1)


cdef int count_attribute(PyObject *value, void *context) except -1:
    cdef Py_ssize_t *budget = <Py_ssize_t *>context
    budget[0] = count_settled(value, True, budget[0])
    return 0


cdef bint is_plain_instance(object value) except -1:
    # Whether its attributes are its complete state, and no weak reference leads to it.
    cdef Class *kind = <Class *>Py_TYPE(value)
    for name in ("__reduce_ex__", "__reduce__", "__getstate__"):
        if class_attribute(kind, name) != class_attribute(&PyBaseObject_Type, name):
            return False
    return (kind.tp_new == PyBaseObject_Type.tp_new and PyObject_IS_GC(value)
            and not getweakrefcount(value))


def read_recording(items, record):
    """Return a list of an iterator's items, and `record(item)` by index for those that may change.

    An item cannot change if it consists of constants and of objects that nothing else refers
    to. Once `record` has returned None, it is not called again.
    """
    cdef list values = []
    cdef dict records = {}
    for value in items:
        if record is not None and count_settled(<PyObject *>value, HAS_GIL, SETTLED_PARTS_MAX) < 0:
            if (recorded := record(value)) is None:
                record = None
            else:
                records[len(values)] = recorded
        values.append(value)
    return values, records


def find_within(rule_for, value, kind):
    """Return the instances of classes within a value."""
    cdef Search search = Search([value], rule_for)
    cdef Py_ssize_t at = 0
    cdef list matches = []
    while at < len(search.found):
        if search.visit(at) == NULL:
            part = search.found[at]
            if issubclass(type(part), kind):
                matches.append(part)
        at += 1
    return matches


def select_instances(list values, tuple kinds):
    """Return the values whose types derive from one of the classes. This runs no Python code."""
    cdef list matches = []
    cdef bint is_match = False
    last_kind = None
    for value in values:
        if type(value) is not last_kind:
            last_kind, is_match = type(value), False
            for kind in kinds:
                is_match |= PyObject_TypeCheck(value, <PyTypeObject *>kind)
        if is_match:
            matches.append(value)
    return matches
