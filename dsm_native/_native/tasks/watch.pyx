# Notices any change within some objects, without pickling them.
#
# A watch lists the direct parts of every mutable object within its values, and later compares their
# addresses. It keeps those parts alive, so an equal address means the same object.
cimport cython
from cpython.dict cimport PyDict_Next
from cpython.object cimport Py_TYPE, PyObject, visitproc

from collections import Counter, OrderedDict, defaultdict, deque


cdef extern from "Python.h":
    bint PyObject_IS_GC(object value)
    Py_ssize_t Py_REFCNT(PyObject *value)
    PyObject **PySequence_Fast_ITEMS(object sequence)

cdef object END = object()  # follows the parts of each object
cdef frozenset CONTAINERS = frozenset(map(id, (set, Counter, OrderedDict, defaultdict, deque)))


cdef int append_part(PyObject *part, void *parts) except -1:
    (<list>parts).append(<object>part)
    return 0


cdef inline int differs(PyObject *part, void *cursor) except -1:
    # No part equals END, so the cursor stays within the list.
    cdef PyObject ***at = <PyObject ***>cursor
    at[0] += 1
    return (at[0] - 1)[0] != part


cdef inline int visit_parts(object value, visitproc visit, void *context) except -1:
    # Returns 1 as soon as `visit` does. The collector does not see the keys of all dicts.
    cdef Py_ssize_t at = 0
    cdef PyObject *key
    cdef PyObject *item
    with cython.critical_section(value):
        if isinstance(value, dict):
            while PyDict_Next(value, &at, &key, &item):
                if visit(key, context) or visit(item, context):
                    return 1
            if type(value) is dict:
                return 0
        return Py_TYPE(value).tp_traverse(<PyObject *>value, visit, context)


cdef inline bint is_copied_constant(object value) except -1:
    # Whether the object is immutable, and one pickle preserves its identity but two do not.
    kind = type(value)
    if kind is int or kind is float or kind is bool or value is None or isinstance(value, type):
        return False
    if kind is str or kind is bytes or kind is tuple:
        return len(value) > (kind is not tuple)
    return kind is frozenset or not PyObject_IS_GC(value)


cdef int add_constant(PyObject *part, void *context) except -1:
    # A constant that two objects and `among` refer to has at least three references.
    cdef PyObject **arguments = <PyObject **>context
    cdef bint takes_all = <object>arguments[1] is None
    if (takes_all or Py_REFCNT(part) > 2) and is_copied_constant(<object>part) and (
            takes_all or <size_t>part in <dict>arguments[1]):
        (<dict>arguments[0])[<size_t>part] = <object>part
    return 0


cdef int add_constants(PyObject *part, void *context) except -1:
    if type(<object>part) is tuple:
        Py_TYPE(<object>part).tp_traverse(part, add_constant, context)
    return add_constant(part, context)


cpdef dict find_constants(objects, dict among=None):
    """Return by address the constants that the objects hold as values, directly or in a tuple.

    A program may use one as a sentinel. `among` is an earlier result, and limits this one to it.
    """
    cdef dict found = {}
    cdef PyObject *arguments[2]
    arguments[0], arguments[1] = <PyObject *>found, <PyObject *>among
    for value in objects:
        if PyObject_IS_GC(value):
            with cython.critical_section(value):
                Py_TYPE(value).tp_traverse(<PyObject *>value, add_constants, arguments)
    return found


@cython.final
cdef class Watch:
    """Records objects and look-ups. Once it is complete, any thread may call `is_unchanged`."""

    cdef list objects, parts, lookups
    cdef set addresses  # of the objects, once they are needed
    cdef dict constants  # within the objects and look-ups, likewise

    def __cinit__(self):
        self.objects, self.parts, self.lookups = [], [], []

    def add(self, values, inspect, dict seen not None):
        """Record the values at any depth. Return False if one of them cannot be watched.

        `inspect(value)` is called for all but scalars and built-in containers. It returns the parts
        to record as well, which are none for a constant, or None to give up. `seen` receives all
        objects but the scalars, by their addresses.
        """
        cdef list waiting = [tuple(values)]
        cdef Py_ssize_t first
        while waiting:
            for value in waiting.pop():
                kind = type(value)
                if (kind is int or kind is str or kind is float or kind is bytes or value is None
                        or kind is bool or (address := <size_t><void *>value) in seen):
                    continue
                seen[address], first = value, len(self.parts)
                if kind is tuple or kind is frozenset:
                    waiting.append(value)
                elif kind is list or kind is dict or id(kind) in CONTAINERS:
                    self.record(value)
                    waiting.append(self.parts[first:len(self.parts) - 1])
                elif (parts := inspect(value)) is None:
                    return False
                elif parts:
                    self.record(value)
                    waiting.append(parts)
        return True

    cdef int record(self, value) except -1:
        if PyObject_IS_GC(value):
            visit_parts(value, append_part, <void *>self.parts)
            self.parts.append(END)
            self.objects.append(value)
        return 0

    def look_up(self, function, *arguments):
        """Return `function(*arguments)`. Another object as its result will count as a change."""
        result = function(*arguments)
        self.lookups.append((function, arguments, result))
        return result

    cpdef dict collect_constants(self):
        """Return the constants within the recorded objects and look-ups, by address."""
        return find_constants([[one[2] for one in self.lookups], *self.objects])

    def find_shared_constants(self, list values):
        """Return the recorded constants within the values, or None for a recorded container."""
        with cython.critical_section(self):
            if self.addresses is None:
                self.constants = self.collect_constants()
                self.addresses = {id(one) for one in self.objects
                                  if type(one) in (list, dict) or id(type(one)) in CONTAINERS}
            addresses, constants = self.addresses, self.constants
        for value in values:
            if <size_t><void *>value in addresses:
                return None
        return find_constants(values, constants)

    def is_unchanged(self):
        """Return whether all objects have the same parts, and all look-ups the same results."""
        cdef PyObject **at = PySequence_Fast_ITEMS(self.parts)
        for function, arguments, result in self.lookups:
            if function(*arguments) is not result:
                return False
        for value in self.objects:
            if visit_parts(value, differs, &at) or differs(<PyObject *>END, &at):
                return False
        return True
