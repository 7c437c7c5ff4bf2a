# cython: auto_pickle=False
# Hashes nested built-in containers by value, for a fingerprint (_values/frozen/plain_data.py).
#
# The hash depends on neither addresses nor the hash seed. Each container is copied before its items
# are visited, so another thread may change it. A sample changes the reference counts of only its
# own items, so a forked process copies few pages. One thread uses an instance.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.dict cimport PyDict_Next
from cpython.exc cimport PyErr_CheckSignals
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.object cimport Py_SIZE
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
    DEPTH_MAX = 40
    COMPLETE_ITEMS_MAX = 1000  # of a container that is large only with its nested objects
    SAMPLE_ITEMS = 128
    OBJECT_BYTES = 64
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
    OTHER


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


cdef Py_ssize_t count_items(object container) except -1:
    """No method of a subclass runs."""
    if isinstance(container, dict):
        return len(<dict>container)
    if isinstance(container, (set, frozenset)):
        return len(<set>container)
    return Py_SIZE(container)


cdef list copy_items(object container, Py_ssize_t step):
    """Return every `step`th item of a list or tuple, or the key and value of such an entry."""
    cdef Py_ssize_t position = 0, index = 0
    cdef PyObject *key
    cdef PyObject *value
    cdef list items = []
    if isinstance(container, list):
        return list.__getitem__(container, slice(None, None, step))
    if type(container) is tuple:
        return list(container[::step])
    with cython.critical_section(container):
        while PyDict_Next(container, &position, &key, &value):
            if index % step == 0:
                items.append(<object>key)
                items.append(<object>value)
            index += 1
    return items


cdef Py_ssize_t count_down(object container, Py_ssize_t left, int depth) except? -1:
    """Subtract the number of nested objects, until the result is negative."""
    left -= count_items(container)
    if left < 0 or depth == DEPTH_MAX or isinstance(container, (set, frozenset)):
        return left
    for item in copy_items(container, 1):
        if is_container(item):
            left = count_down(item, left, depth + 1)
            if left < 0:
                break
    return left


@cython.final
cdef class DataHash:
    """The state of one walk through some data.

    Args:
        walk: Its `hash_object(value)` hashes any other object, and its `hash_later(container)` one
            that is nested too deeply. Its `sort_members(list)` orders such members of a set.
        changed: By the identity of a container, the keys or indexes to leave out, or None for all.

    Attributes:
        count: The number of objects that were hashed. A long string counts as several.
    """

    cdef object walk
    cdef dict changed
    cdef dict known  # by identity: a container that may be reached again, and its hash
    cdef readonly Py_ssize_t count

    def __init__(self, walk, dict changed not None):
        self.walk, self.changed, self.known = walk, changed, {}

    def hash(self, value, Py_ssize_t limit=0):
        """Return the hash of a value. With a `limit`, a container of more objects is sampled."""
        return self.hash_value(value, limit, 0, True)

    def hash_contents(self, container, Py_ssize_t limit=0):
        """Return the hash of the items of a dict, list or set that may have a subclass."""
        if not isinstance(container, (dict, list, set, frozenset)):
            raise TypeError(f"cannot hash the items of a {type(container).__name__}")
        return self.hash_container(container, limit, 0)

    cdef uint64_t hash_value(self, value, Py_ssize_t limit, int depth, bint is_shared) except? 0:
        cdef uint64_t code = 0
        if hash_scalar(<PyObject *>value, &code):
            if type(value) is str or type(value) is bytes:
                self.count += len(value) // OBJECT_BYTES
            return code
        if not is_container(value):
            return mix(OTHER, self.walk.hash_object(value))
        if depth == DEPTH_MAX:
            return mix(OTHER, self.walk.hash_later(value))
        if not is_shared:
            return self.hash_container(value, limit, depth)
        identity = <size_t><PyObject *>value
        entry = self.known.get(identity)
        if entry is None:
            self.known[identity] = value, OTHER + depth  # for a container within itself
            entry = self.known[identity] = value, self.hash_container(value, limit, depth)
        return entry[1]

    cdef uint64_t hash_container(self, value, Py_ssize_t limit, int depth) except? 0:
        cdef Py_ssize_t step = 1, length = count_items(value)
        cdef uint64_t code = DICT if isinstance(value, dict) else LIST
        if type(value) is tuple:
            code = TUPLE
        skipped = self.changed.get(<size_t><PyObject *>value, ()) if self.changed else ()
        if skipped is None:
            return OTHER
        PyErr_CheckSignals()
        if isinstance(value, (set, frozenset)):
            return self.hash_members(value, depth)
        if limit and count_down(value, limit, depth) >= 0:
            limit = 0
        if limit and length > min(limit, <Py_ssize_t>COMPLETE_ITEMS_MAX):
            step, code = max(length // min(limit, <Py_ssize_t>SAMPLE_ITEMS), 1), mix(code, length)
        cdef list items = copy_items(value, step)
        if skipped and isinstance(value, dict):
            pairs = zip(items[::2], items[1::2])
            items = [it for pair in pairs if pair[0] not in skipped for it in pair]
        elif skipped:
            items = [it for at, it in enumerate(items) if at * step not in skipped]
        return self.hash_items(items, code, limit and max(limit * step // max(length, 1), 1), depth)

    cdef uint64_t hash_items(self, list items, uint64_t code, Py_ssize_t limit,
                             int depth) except? 0:
        cdef Py_ssize_t index
        cdef PyObject *item
        cdef bint is_shared
        self.count += len(items)
        for index in range(len(items)):
            item = PyList_GET_ITEM(items, index)
            is_shared = Py_REFCNT(item) > SINGLE_REFERENCES
            code = mix(code, self.hash_value(<object>item, limit, depth + 1, is_shared))
        return code

    cdef uint64_t hash_members(self, members, int depth) except? 0:
        """A sample of a set would depend on the hash seed, so all members are read in place."""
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
        self.count += count_items(members)
        for other in self.walk.sort_members(others) if others else ():
            total += self.hash_value(other, 0, depth + 1, True)
        return mix(SET, total)
