# Quick checks of a job's input, so that only unusual calls reach `mp/_preparer.py`.
from cpython.dict cimport PyDict_Values
from cpython.object cimport Py_TPFLAGS_HEAPTYPE, PyTypeObject
from cpython.type cimport PyType_Check
from libc.string cimport strncmp

import functools
from gc import get_referents
from types import ModuleType


cdef extern from "Python.h":
    bint PyObject_IS_GC(object)

cdef enum:
    SAMPLED_PAIRS = 32     # of neighboring items
    CHILDREN_MAX = 32      # of each object
    VISITS_MAX = 256       # for each item
    DEPTH_MAX = 5
    LONG_TEXT = 4096       # a shorter string is too cheap to count as repeated


cdef list add_definitions(list found, set named, object value, int depth):
    kind = type(value)
    if kind is FunctionType:
        if value not in named:
            found = [value] if found is None else [*found, value]
    elif kind is partial and depth:
        found = add_call_definitions(found, named, value.func, value.args, value.keywords,
                                     depth - 1)
    return found


cdef list add_call_definitions(list found, set named, function, args, kwargs, int depth):
    kind = type(function)
    if kind is FunctionType or kind is partial:
        found = add_definitions(found, named, function, depth)
    elif kind is not BuiltinFunctionType:
        found = [function] if found is None else [*found, function]
    if type(args) is tuple or type(args) is list:
        for value in args:
            found = add_definitions(found, named, value, depth)
    if type(kwargs) is dict:
        for value in (<dict>kwargs).values():
            found = add_definitions(found, named, value, depth)
    return found


def list_unchecked(set named not None, function, args=None, kwargs=None):
    """Return the callable and the functions among its arguments, without the `named`, or None."""
    return add_call_definitions(None, named, function, args, kwargs, DEPTH_MAX)


cdef object CachedFunction = type(functools.cache(int))


cpdef bint is_definition(object value) noexcept:
    """Return whether the value is a function or class, which pickle sends by name."""
    return type(value) is FunctionType or type(value) is CachedFunction or PyType_Check(value)


def list_changed(dict namespace not None, dict earlier not None):
    """Return the names of the functions and classes that an earlier namespace does not have."""
    with cython.critical_section(namespace):
        return [name for name, value in namespace.items()
                if is_definition(value) and value is not earlier.get(name)]


def list_definitions(root):
    """Return the functions and classes within a value, including the classes of its objects."""
    cdef list waiting = [root]
    cdef dict seen = {}, definitions = {}  # by address
    ndarray = getattr(modules.get("numpy"), "ndarray", ())
    while waiting:
        value = waiting.pop()
        kind = type(value)
        if kind is int or kind is str or kind is float or kind is ModuleType or value is None:
            continue
        if is_definition(value):
            definitions[<size_t><void *>value] = value
        elif seen.get(address := <size_t><void *>value) is None:
            seen[address] = value
            waiting += get_referents(value)  # these include a class that is written in Python
            if isinstance(value, ndarray) and value.dtype.hasobject:
                waiting += ndarray.ravel(value).tolist()
    return list(definitions.values())


cdef inline bint is_small_constant(object kind) noexcept:
    # Records often repeat a date. The name of a class statement has no dot.
    return strncmp((<PyTypeObject *>kind).tp_name, b"datetime.", 9) == 0


cdef bint pickles_its_parts(object kind) except -1:
    return kind is partial or kind is MethodType or (
        (<PyTypeObject *>kind).tp_flags & Py_TPFLAGS_HEAPTYPE
        and kind.__reduce_ex__ is object.__reduce_ex__ and kind.__reduce__ is object.__reduce__
        and kind.__getstate__ is object.__getstate__)


@cython.final
@cython.no_gc
cdef class Sighting:
    """An object within the sampled items."""

    cdef readonly object value
    cdef readonly Py_ssize_t count  # of the items that have it
    cdef readonly bint is_pickled   # False if a reducer on the way to it may omit it
    cdef readonly bint is_internal  # whether it is a part of an object of pandas
    cdef Py_ssize_t last_item


@cython.final
@cython.internal
cdef class Survey:
    cdef dict sightings  # by the object's address
    cdef list repeated
    cdef Py_ssize_t item, visits
    cdef object plain_kind  # the latest type that pickles its parts

    cdef int visit(self, object value, int depth, bint is_pickled, bint is_internal) except -1:
        kind = type(value)
        if kind is int or kind is float or kind is bool or value is None:
            return 0
        if (kind is str or kind is bytes) and len(value) < LONG_TEXT:
            return 0
        if is_small_constant(kind) or kind is FunctionType or kind is ModuleType:
            return 0
        if PyType_Check(value):
            return 0
        self.visits += 1
        if (kind is not tuple or len(<tuple>value) > CHILDREN_MAX) and self.meet(
                value, is_pickled, is_internal):
            return 0
        if depth == DEPTH_MAX or self.visits > VISITS_MAX or not PyObject_IS_GC(value):
            return 0
        if kind is tuple or kind is list:
            parts = value
        elif kind is dict and len(<dict>value) <= CHILDREN_MAX:
            parts = PyDict_Values(value)
        elif kind is dict:
            parts = list(islice(value.values(), CHILDREN_MAX))
        else:
            parts = get_referents(value)
            if kind is self.plain_kind or pickles_its_parts(kind):
                self.plain_kind = kind
            else:
                is_pickled = False
                is_internal = is_internal or str(kind.__module__).partition(".")[0] == "pandas"
        for part in parts if len(parts) <= CHILDREN_MAX else parts[:CHILDREN_MAX]:
            self.visit(part, depth + 1, is_pickled, is_internal)
        return 0

    cdef bint meet(self, object value, bint is_pickled, bint is_internal) except -1:
        # Returns whether the object was seen before.
        cdef object address = <size_t><PyObject *>value >> 4  # aligned keys would collide
        cdef Sighting sighting = self.sightings.get(address)
        if sighting is None:
            sighting = self.sightings[address] = Sighting.__new__(Sighting)
            sighting.value, sighting.is_pickled = value, is_pickled
            sighting.is_internal = is_internal
            sighting.count, sighting.last_item = 1, self.item
            return False
        if sighting.last_item != self.item:
            sighting.count, sighting.last_item = sighting.count + 1, self.item
            if sighting.count == 2:
                self.repeated.append(sighting)
        return True


def find_repeated(items):
    """Return the size of a sample of a list or tuple, and the outermost objects that it repeats."""
    cdef Survey survey = Survey.__new__(Survey)
    cdef Py_ssize_t pair, start, length = len(items)
    survey.sightings, survey.repeated = {}, []
    sample = items
    if length > 2 * SAMPLED_PAIRS:
        sample = []
        for pair in range(SAMPLED_PAIRS):
            start = pair * (length - 2) // (SAMPLED_PAIRS - 1)
            sample += items[start:start + 2]
    for value in sample:
        survey.item, survey.visits = survey.item + 1, 0
        survey.visit(value, 0, True, False)
    return len(sample), survey.repeated
