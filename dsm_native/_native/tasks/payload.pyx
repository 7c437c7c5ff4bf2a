# Large task arguments and results: several buffers in one object, which the receiver views in
# place.
cimport cython
from cpython.buffer cimport (
    PyBUF_ANY_CONTIGUOUS, PyBUF_ND, PyBUF_SIMPLE, PyBUF_STRIDES, PyBuffer_IsContiguous,
    PyBuffer_Release, PyObject_GetBuffer,
)
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.ref cimport PyObject
from libc.string cimport memcpy, strchr, strstr
from dsm_native._native.free_threading cimport allow_revival, revive
from dsm_native._native.tasks.task_lock cimport Hold, lock_tasks, unlock_tasks
from dsm_native._native.values.codec cimport CODEC_BYTES, encode_key
from dsm_native._native.core cimport (
    DSM_ANY_VERSION, DSM_OK, dsm_call, dsm_call_make, dsm_condition, dsm_key, dsm_key_stripe,
    dsm_part, dsm_put, dsm_status, dsm_value, uint16_t, uint32_t, uint64_t, uint8_t,
)
from dsm_native._native.faults cimport fault_error
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.waiting cimport TimedCall

import sys
from pickle import PickleBuffer

from dsm_native._native.tasks.task_lock import guard_class
from dsm_native.exceptions import CorruptError

READ_ONLY = "r."  # precedes the number of a key whose receiver gets a read-only buffer
cdef bytes READ_ONLY_MARK = f".{READ_ONLY}".encode()


cdef extern from "base/hash.h" nogil:
    uint64_t dsm_hash64(const void *data, size_t length, uint64_t seed) noexcept


cdef extern from "mem/space.h" nogil:
    ctypedef struct dsm_route:
        uint8_t nodes[5]


cdef extern from "stripe/route.h" nogil:
    dsm_status dsm_route_read(dsm_call *call, uint32_t stripe, dsm_route *out) noexcept


@cython.no_gc_clear
cdef class Noted:
    """An object that appends its note to the list `gone` when it is freed, in any thread.

    While it lives, `known` maps its place to it without holding a reference. Unlike the callback of
    a weak reference, this runs no Python code, in which Ctrl-C would be lost.
    """

    def __dealloc__(self):
        cdef Hold hold
        lock_tasks(&hold)
        try:
            if self.known is not None and self.known.get(self.place) == <size_t><void *>self:
                del self.known[self.place]
            if self.gone is not None:
                self.gone.append(self.note)
        finally:
            unlock_tasks(&hold)

    cdef int list_in(self, dict known) except -1:
        cdef Hold hold
        allow_revival(self)
        lock_tasks(&hold)
        try:
            self.known = known
            if known is not None:
                known[self.place] = <size_t><void *>self
        finally:
            unlock_tasks(&hold)
        return 0


def living(dict known, place):
    """Return the live object that `known` has for this place, or None."""
    cdef Hold hold
    lock_tasks(&hold)
    try:
        at = known.get(place)
        return None if at is None else revive(<PyObject *><size_t>at)
    finally:
        unlock_tasks(&hold)


cdef class Tally:
    """The total size of the live buffers that were charged to it."""

    cdef readonly Py_ssize_t bytes


@cython.no_gc_clear
cdef class Charged(Noted):
    """A buffer that counts in a tally until it is freed."""

    cdef public object check  # the checksum of the contents, computed on demand
    cdef public object source  # the original buffer, if its address must not be reused
    cdef Tally tally
    cdef Py_ssize_t size

    cpdef charge(self, Tally tally, Py_ssize_t size):
        """Add the size to the tally. Call this at most once."""
        cdef Hold hold
        lock_tasks(&hold)
        try:
            self.tally, self.size = tally, size
            tally.bytes += size
        finally:
            unlock_tasks(&hold)

    cdef void discharge(self) noexcept:
        cdef Hold hold
        if self.tally is not None:
            lock_tasks(&hold)
            try:
                self.tally.bytes -= self.size
            finally:
                unlock_tasks(&hold)
        self.size = 0

    def __dealloc__(self):
        self.discharge()


@cython.no_gc_clear
cdef class Snapshot(Charged):
    """A private copy of a buffer. `store([data], size)` stores it when its first task is sent."""

    cdef readonly object data    # None once it is stored
    cdef readonly object store
    cdef readonly object stored  # the StoredBuffer, or None

    def __cinit__(self, data, store, dict known=None, place=None):
        self.data, self.store, self.place = data, store, place
        self.list_in(known)

    def settle(self, stored):
        """Replace the copy by the stored buffer, unless another thread has done so."""
        if self.stored is None:
            self.stored = stored
            self.discharge()
            self.data = self.store = None


@cython.no_gc_clear
cdef class StoredBuffer(Charged):
    """A reference that keeps the object under the key from being deleted."""

    def __cinit__(self, bytes key, list gone, dict known=None, place=None):
        self.note, self.gone, self.place = key, gone, place
        self.list_in(known)

    @property
    def key(self):
        return self.note


guard_class(Snapshot)


def store(Handle handle, uint16_t region, key, list buffers):
    """Store the buffers consecutively as one `bytes` object, without joining them first."""
    cdef Py_ssize_t count = len(buffers), held = 0, i
    cdef Py_buffer *views = <Py_buffer *>PyMem_Malloc(count * sizeof(Py_buffer))
    cdef dsm_part *parts = <dsm_part *>PyMem_Malloc(count * sizeof(dsm_part))
    cdef dsm_value value
    try:
        if views == NULL or parts == NULL:
            raise MemoryError()
        value.parts = parts
        value.part_count = <uint32_t>count
        value.codec = CODEC_BYTES
        value.length = 0
        for i in range(count):
            PyObject_GetBuffer(buffers[i], &views[i], PyBUF_SIMPLE)
            held += 1
            parts[i].bytes = views[i].buf
            parts[i].length = <uint64_t>views[i].len
            value.length += parts[i].length
        put(handle, region, key, &value)
    finally:
        for i in range(held):
            PyBuffer_Release(&views[i])
        PyMem_Free(views)
        PyMem_Free(parts)


cdef int put(Handle handle, uint16_t region, object key, const dsm_value *value) except -1:
    cdef unsigned char scratch[8]
    cdef dsm_key encoded
    cdef dsm_condition condition
    cdef uint64_t version = 0
    cdef dsm_status status
    cdef TimedCall timed_call = TimedCall(handle)
    _keep = encode_key(key, scratch, handle, region, &encoded)
    condition.replicas = 1
    condition.if_version = DSM_ANY_VERSION
    while True:
        with nogil:
            status = dsm_put(&timed_call.raw, &encoded, value, condition, &version)
        if timed_call.done(status, "a task's data"):
            return 0


def checksum(data):
    """Return the 64-bit hash of a buffer that the segments use."""
    cdef Py_buffer view
    cdef uint64_t found
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    with nogil:
        found = dsm_hash64(view.buf, view.len, 0)
    PyBuffer_Release(&view)
    return found


def fill_new_buffer(memoryview target not None, memoryview source not None):
    """Copy bytes into newly allocated memory of the same size, without a switch of threads.

    A page is in the CPU's cache just after the kernel has cleared it. One long `memcpy` would
    bypass that cache, so this copies in pieces.
    """
    cdef Py_ssize_t start, step = 1 << 20
    for start in range(0, len(source), step):
        target[start:start + step] = source[start:start + step]


def address(data):
    """Return the start address of a buffer."""
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    PyBuffer_Release(&view)
    return <size_t>view.buf


def untouched_bytes(Py_ssize_t size):
    """Allocate a bytes object without writing its contents."""
    return PyBytes_FromStringAndSize(NULL, size)


def primary_node(Handle handle, uint16_t region, key):
    """Return the node that holds the key's primary."""
    cdef unsigned char scratch[8]
    cdef dsm_key encoded
    cdef dsm_call call
    cdef dsm_route route
    handle_ready(handle)
    _keep = encode_key(key, scratch, handle, region, &encoded)
    call = dsm_call_make(handle.space, 0)
    cdef dsm_status status = dsm_route_read(
        &call, dsm_key_stripe(handle.space, encoded.hash), &route)
    if status != DSM_OK:
        raise fault_error(status, &call.fault, key, 0)
    return route.nodes[0]


cdef object ndarray = None   # numpy.ndarray, once the program has imported numpy
cdef dict dtypes = {}        # type character -> dtype, for the dtypes that one character defines
cdef enum:
    ARRAYS_MAX = 8

# A description is a Head, the key, a Shape and the dimensions of each array, and the rest of the
# call.
cdef struct Head:
    uint16_t key_bytes  # first, as in every payload's description
    uint16_t arrays
    uint32_t rest_bytes

cdef struct Shape:
    uint64_t bytes
    uint32_t character
    uint16_t position   # among the arguments
    uint8_t dimensions
    uint8_t is_fortran

ARRAYS_HEAD_BYTES = sizeof(Head)


cdef int load_numpy() except -1:
    global ndarray
    if ndarray is None:
        import numpy
        for character in "?bBhHiIlLqQefdgFDG":
            dtypes[ord(character)] = numpy.dtype(character)
        ndarray = numpy.ndarray
    return 0


@cython.final
cdef class Arrays:
    """The arrays among some values that need no pickling. They are held until they are stored."""

    cdef Py_buffer views[ARRAYS_MAX]
    cdef Shape shapes[ARRAYS_MAX]
    cdef int count

    def __dealloc__(self):
        cdef int i
        for i in range(self.count):
            PyBuffer_Release(&self.views[i])

    cdef bint admit(self, object value, Py_ssize_t position, uint64_t above) except -1:
        cdef Py_buffer *view = &self.views[self.count]
        cdef Shape *shape = &self.shapes[self.count]
        if type(value) is not ndarray or self.count == ARRAYS_MAX or position > 0xFFFF:
            return False
        dtype = value.dtype
        shape.character = ord(dtype.char)
        known = dtypes.get(shape.character)
        if dtype is not known and (dtype != known or dtype.metadata is not None or dtype.names):
            return False  # non-native byte order, a structured dtype, or extra metadata
        try:
            PyObject_GetBuffer(value, view, PyBUF_ND | PyBUF_STRIDES | PyBUF_ANY_CONTIGUOUS)
        except (BufferError, ValueError):
            return False
        self.count += 1
        if <uint64_t>view.len <= above:
            self.count -= 1
            PyBuffer_Release(view)
            return False
        shape.bytes = <uint64_t>view.len
        shape.position = <uint16_t>position
        shape.dimensions = <uint8_t>view.ndim
        shape.is_fortran = not PyBuffer_IsContiguous(view, c"C")
        return True

    def without(self, tuple values):
        """Return the values with None in place of the arrays."""
        cdef list left = list(values)
        cdef int i
        for i in range(self.count):
            left[self.shapes[i].position] = None
        return tuple(left)

    def bytes_of(self, tuple values):
        """Return the raw bytes of the arrays among the values, in memory order."""
        return [PickleBuffer(values[self.shapes[i].position]).raw() for i in range(self.count)]

    cpdef bytes description(self, bytes key, bytes rest):
        """Return the description of the arrays as stored under `key`, followed by `rest`."""
        cdef Head head
        cdef Py_ssize_t sides, length = sizeof(Head)
        cdef int i
        cdef char *at
        head.key_bytes = <uint16_t>PyBytes_GET_SIZE(key)
        head.arrays = <uint16_t>self.count
        head.rest_bytes = <uint32_t>PyBytes_GET_SIZE(rest)
        length += head.key_bytes + head.rest_bytes
        for i in range(self.count):
            length += sizeof(Shape) + self.shapes[i].dimensions * sizeof(Py_ssize_t)
        described = PyBytes_FromStringAndSize(NULL, length)
        at = PyBytes_AS_STRING(described)
        memcpy(at, &head, sizeof(Head))
        memcpy(at + sizeof(Head), PyBytes_AS_STRING(key), head.key_bytes)
        at += sizeof(Head) + head.key_bytes
        for i in range(self.count):
            sides = self.shapes[i].dimensions * sizeof(Py_ssize_t)
            memcpy(at, &self.shapes[i], sizeof(Shape))
            memcpy(at + sizeof(Shape), self.views[i].shape, sides)
            at += sizeof(Shape) + sides
        memcpy(at, PyBytes_AS_STRING(rest), head.rest_bytes)
        return described


def arrays_among(tuple values, uint64_t above):
    """Return the arrays of more than `above` bytes that need no pickling, as Arrays, or None.

    The result is also None if an array occurs twice, because it would be received as two arrays.
    """
    cdef Arrays found = None
    cdef Py_ssize_t i
    cdef int j
    if ndarray is None:
        if "numpy" not in sys.modules:
            return None
        load_numpy()
    for i in range(len(values)):
        value = values[i]
        if type(value) is not ndarray:
            continue
        if found is None:
            found = Arrays.__new__(Arrays)
        if found.admit(value, i, above):
            for j in range(found.count - 1):
                if values[found.shapes[j].position] is value:
                    return None
    return found if found is not None and found.count else None


def store_new_array(value, uint64_t above, Handle handle, uint16_t region, new_key, list gone,
                    dict known, Tally tally):
    """Store one array in a single call. Return (description, StoredBuffer, size), or None.

    The result is None if `arrays_among` would not accept the value, or if `known` has a buffer at
    its address. A copy evicts the interpreter's data from the CPU's caches, so that each Python
    call around it costs several times its usual time.
    """
    cdef dsm_part part
    cdef dsm_value stored
    if type(value) is not ndarray:
        return None
    cdef Arrays arrays = Arrays.__new__(Arrays)
    if not arrays.admit(value, 0, above):
        return None
    cdef Py_ssize_t size = arrays.views[0].len
    place = (memoryview, <size_t>arrays.views[0].buf, size)  # as in TaskPayloads._add_once
    if place in known:
        return None
    key = new_key()
    # The entry comes first, so that an interrupt leaves no object behind.
    cdef StoredBuffer entry = StoredBuffer.__new__(StoredBuffer, key, gone, None, place)
    part.bytes = arrays.views[0].buf
    part.length = stored.length = <uint64_t>size
    stored.parts = &part
    stored.part_count = 1
    stored.codec = CODEC_BYTES
    put(handle, region, key, &stored)
    entry.list_in(known)
    entry.charge(tally, size)
    return arrays.description(key, b""), entry, size


cdef const char *part_of(bytes described, Py_ssize_t *at, Py_ssize_t length) except NULL:
    cdef const char *part = PyBytes_AS_STRING(described) + at[0]
    at[0] += length
    if at[0] > PyBytes_GET_SIZE(described):
        raise CorruptError(
            f"cannot decode a task's arrays: their description of {PyBytes_GET_SIZE(described)} "
            "bytes is malformed")
    return part


def rebuild_arrays(bytes described, list stored):
    """Decode a description into ([(position, array), ...], rest). The arrays view `stored`.

    `stored` has either one buffer that holds all arrays, or one buffer for each.
    """
    cdef Head head
    cdef Shape shape
    cdef Py_ssize_t at = 0, start = 0, length
    cdef int _i, _side
    cdef list found = []
    load_numpy()
    memcpy(&head, part_of(described, &at, sizeof(Head)), sizeof(Head))
    if len(stored) != 1 and len(stored) != head.arrays:
        raise CorruptError(
            f"cannot decode a task's arrays: {head.arrays} are described, but {len(stored)} "
            "buffers are stored")
    stored_in = stored[0]
    at += head.key_bytes
    for _i in range(head.arrays):
        memcpy(&shape, part_of(described, &at, sizeof(Shape)), sizeof(Shape))
        lengths = []
        for _side in range(shape.dimensions):
            memcpy(&length, part_of(described, &at, sizeof(Py_ssize_t)), sizeof(Py_ssize_t))
            lengths.append(length)
        if len(stored) > 1:
            stored_in, start = stored[len(found)], 0
        found.append((shape.position, ndarray(tuple(lengths), dtypes[shape.character], stored_in,
                                              start, None, "F" if shape.is_fortran else "C")))
        start += shape.bytes + (64 - shape.bytes % 64) % 64
    rest = part_of(described, &at, head.rest_bytes)
    return found, rest[:head.rest_bytes]


def load_array(bytes description, region, make_private):
    """Return a task's only argument, or None if that array is in the temporary file."""
    cdef Head head
    cdef Py_ssize_t at = 0
    memcpy(&head, part_of(description, &at, sizeof(Head)), sizeof(Head))
    cdef bytes key = part_of(description, &at, head.key_bytes)[:head.key_bytes]
    if strchr(key, c"@") != NULL:
        return None
    if strstr(key, READ_ONLY_MARK) == NULL:
        view = make_private(key, memoryview(region._view_in_place(key)))
    else:
        view = memoryview(region.view(key))
    return rebuild_arrays(description, [view])[0][0][1]
