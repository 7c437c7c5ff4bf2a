# cython: auto_pickle=False
# Hashes an object and all that it holds by value. _values/fingerprints/contents.py says what each
# class consists of.
#
# The hash depends on neither addresses nor the hash seed. Each container is copied before its items
# are visited, so another thread may change it. One thread uses an instance.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.dict cimport PyDict_Next
from cpython.exc cimport PyErr_CheckSignals
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.ref cimport PyObject
from libc.stdint cimport uint64_t


cdef extern from "base/hash.h" nogil:
    uint64_t dsm_hash64(const void *data, size_t length, uint64_t seed) noexcept


cdef extern from "Python.h":
    """
    #define dsm__is_exactly(value, kind) Py_IS_TYPE(value, (PyTypeObject *)(kind))
    #define dsm__set_slots(members) (((PySetObject *)(members))->mask + 1)
    #define dsm__set_slot(members, index) (((PySetObject *)(members))->table[index].hash == -1 \
        ? NULL : ((PySetObject *)(members))->table[index].key)
    """
    bint is_exactly "dsm__is_exactly"(PyObject *value, type kind) noexcept
    Py_ssize_t count_slots "dsm__set_slots"(object members) noexcept
    PyObject *read_slot "dsm__set_slot"(object members, Py_ssize_t index) noexcept
    Py_ssize_t Py_REFCNT(PyObject *value) noexcept
    PyObject *PyList_GET_ITEM(list items, Py_ssize_t index) noexcept
    long long PyLong_AsLongLongAndOverflow(PyObject *value, int *overflow) noexcept
    void *PyUnicode_DATA(PyObject *text) noexcept
    Py_ssize_t PyUnicode_GET_LENGTH(PyObject *text) noexcept
    int PyUnicode_KIND(PyObject *text) noexcept


cdef enum:
    DEPTH_MAX = 60
    PROTOCOL = 5
    SINGLE_REFERENCES = 2  # of an item that only its container and the copy of that refer to


cdef enum Tag:  # the tags 1, 2 and 4 are the widths of a string's characters
    INTEGER = 5
    FLOAT
    BYTES
    SINGLETON
    LIST
    DICT
    TUPLE
    SET
    OBJECT
    CYCLE
    DEFERRED
    CODE
    LIVE_OBJECT


# A reader returns these in place of the parts of an object.
LIVE = object()
DEFINITION = object()
cdef object LIVE_PARTS = LIVE, DEFINITION_PARTS = DEFINITION


cdef inline uint64_t mix(uint64_t state, uint64_t word) noexcept:
    return dsm_hash64(&word, 8, state)


cdef bint hash_scalar(PyObject *value, uint64_t *code) noexcept:
    """Hash a string or a number without writing to it. Return False for another object."""
    cdef int overflow = 0, width
    cdef double number
    if is_exactly(value, str):
        width = PyUnicode_KIND(value)
        code[0] = dsm_hash64(PyUnicode_DATA(value), PyUnicode_GET_LENGTH(value) * width, width)
    elif is_exactly(value, int):
        code[0] = mix(INTEGER, PyLong_AsLongLongAndOverflow(value, &overflow))
    elif is_exactly(value, float):
        number = PyFloat_AS_DOUBLE(<object>value)
        code[0] = dsm_hash64(&number, 8, FLOAT)
    elif is_exactly(value, bytes):
        code[0] = dsm_hash64(
            PyBytes_AS_STRING(<object>value), PyBytes_GET_SIZE(<object>value), BYTES)
    elif value == <PyObject *>None or is_exactly(value, bool):
        code[0] = mix(SINGLETON, (value == <PyObject *>None) + 2 * (value == <PyObject *>True))
    else:
        return False
    return not overflow


cdef bint hash_flat(PyObject *value, uint64_t *code) noexcept:
    """Hash a scalar or a tuple of scalars, as `DataHash.hash_items` would."""
    cdef uint64_t item = 0
    cdef Py_ssize_t index
    if not is_exactly(value, tuple):
        return hash_scalar(value, code)
    code[0] = TUPLE
    for index in range(len(<tuple>value)):
        if not hash_scalar(<PyObject *>(<tuple>value)[index], &item):
            return False
        code[0] = mix(code[0], item)
    return True


cdef inline bint is_container(object value) noexcept:
    kind = type(value)
    return kind is list or kind is dict or kind is tuple or kind is set or kind is frozenset


cdef list copy_items(object container):
    """Return the items of a list or tuple, or the keys and values of a dict."""
    cdef Py_ssize_t position = 0
    cdef PyObject *key
    cdef PyObject *value
    if type(container) is not dict:
        return list(container)
    cdef list items = []
    with cython.critical_section(container):
        while PyDict_Next(container, &position, &key, &value):
            items.append(<object>key)
            items.append(<object>value)
    return items


cdef object reduce_object(object value):
    """Return the parts of an object's reduction for pickle."""
    reduction = type(value).__reduce_ex__(value, PROTOCOL)
    if type(reduction) is str:  # the name of a global
        return type(value), reduction
    if len(reduction) < 4 or (len(reduction) == 5 and reduction[3] is reduction[4] is None):
        return reduction
    return reduction[:3], [None if it is None else list(it) for it in reduction[3:5]]


@cython.final
cdef class DataHash:
    """The state of one walk through an object.

    Args:
        contents: A `Contents`, which has the reader of each class.
        shared: The hashes that other walks through the same data may use too.

    Attributes:
        definitions: The functions, classes and modules that count by their places in this list.
    """

    cdef object contents
    cdef dict readers, shared
    cdef dict known  # by identity: an object and its hash, which holds only within this walk
    cdef list deferred  # the objects that are nested too deeply
    cdef readonly list definitions
    cdef Py_ssize_t local_uses  # counts the hashes that hold only within this walk
    cdef bint is_in_library  # whether the innermost instance is a library's
    cdef bint is_live  # whether that instance holds a live object, which ends its visit

    def __init__(self, contents, dict shared not None):
        self.contents, self.readers, self.shared = contents, contents.readers, shared
        self.known, self.deferred, self.definitions = {}, [], []

    def hash(self, value):
        """Return the hash of an object, or None if it is live."""
        cdef uint64_t code = self.hash_value(value, 0, True)
        if code == LIVE_OBJECT:
            return None
        for later in self.deferred:  # which grows meanwhile
            code = mix(code, self.hash_new(later, 0))
        return code

    cdef uint64_t hash_value(self, value, int depth, bint is_shared) except? 0:
        cdef uint64_t code = 0
        if hash_scalar(<PyObject *>value, &code):
            return code
        if not is_shared and depth < DEPTH_MAX:
            return self.hash_new(value, depth)
        identity = <size_t><PyObject *>value
        entry = self.shared.get(identity)
        if entry is None:
            entry = self.known.get(identity)
            self.local_uses += entry is not None
        if entry is not None:
            code = entry[1]
            self.is_live |= self.is_in_library and code == LIVE_OBJECT
            return code
        if depth >= DEPTH_MAX:
            self.deferred.append(value)
            self.local_uses += 1
            code = mix(DEFERRED, len(self.deferred))
            self.known[identity] = value, code
            return code
        cdef Py_ssize_t local_uses = self.local_uses
        self.known[identity] = value, mix(CYCLE, depth)
        code = self.hash_new(value, depth)
        self.known[identity] = entry = value, code
        if code == LIVE_OBJECT or (local_uses == self.local_uses and not self.is_live):
            self.shared[identity] = entry
        return code

    cdef uint64_t hash_new(self, value, int depth) except? 0:
        PyErr_CheckSignals()
        kind = type(value)
        if kind is set or kind is frozenset:
            return mix(self.hash_members(value, depth), kind is set)
        if not is_container(value):
            return self.hash_object(value, depth)
        return self.hash_items(
            copy_items(value), DICT if kind is dict else LIST if kind is list else TUPLE, depth)

    cdef uint64_t hash_object(self, value, int depth) except? 0:
        kind = type(value)
        reader = self.readers.get(<size_t><PyObject *>kind)
        _, read, is_of_library = reader or self.contents.add_reader(kind)
        try:
            parts = reduce_object(value) if read is None else read(value)
        except Exception:
            parts = self.contents.read_unpicklable(value)
        if parts is DEFINITION_PARTS:
            self.definitions.append(value)
            self.local_uses += 1
            code = mix(CODE, len(self.definitions))
            self.known[<size_t><PyObject *>value] = value, code
            return code
        cdef bint was_in_library = self.is_in_library
        cdef Py_ssize_t known = len(self.known), deferred = len(self.deferred)
        cdef Py_ssize_t definitions = len(self.definitions)
        if parts is not LIVE_PARTS:
            if is_of_library is not None:
                self.is_in_library = is_of_library
            code = self.hash_value(parts, depth + 1, False)
            self.is_in_library = was_in_library
            if not (self.is_live and is_of_library):
                return mix(OBJECT, code)
        while len(self.known) > known:
            self.known.popitem()
        del self.deferred[deferred:], self.definitions[definitions:]
        self.is_live = was_in_library
        return LIVE_OBJECT

    cdef uint64_t hash_items(self, list items, uint64_t code, int depth) except? 0:
        cdef Py_ssize_t index
        cdef PyObject *item
        cdef bint is_shared
        for index in range(len(items)):
            item = PyList_GET_ITEM(items, index)
            is_shared = Py_REFCNT(item) > SINGLE_REFERENCES
            code = mix(code, self.hash_value(<object>item, depth + 1, is_shared))
            if self.is_live:
                break
        return code

    cdef uint64_t hash_members(self, members, int depth) except? 0:
        cdef uint64_t total = 0, code = 0
        cdef Py_ssize_t index
        cdef PyObject *member
        cdef list others = []
        with cython.critical_section(members):
            for index in range(count_slots(members)):
                member = read_slot(members, index)
                if member == NULL:
                    continue
                if hash_flat(member, &code):
                    total += code
                else:
                    others.append(<object>member)
        for other in self.contents.sort_members(others) if len(others) > 1 else others:
            total += self.hash_value(other, depth + 1, True)
            if self.is_live:
                break
        return mix(SET, total)
