# Pickles values. Their buffers (arrays, columns of data frames) are out of band (protocol 5). Each
# follows the pickle at a multiple of 64 bytes, so that a view can use it in place:
#
#   number of buffers (4), checksum (4), bytes of the pickle and of each buffer (8 each),
#   the pickle, the buffers
#
# The checksum covers everything before the buffers. A view verifies no more than that, and a
# corrupted pickle could run anything. A checksum of 0 marks a value that was stored without one.
cimport cython
from cpython.buffer cimport PyBuffer_FillInfo
from cpython.memoryview cimport PyMemoryView_GET_BUFFER
from cpython.ref cimport PyObject
from dsm_native._native.core cimport uint32_t, uint64_t
from dsm_native._native.free_threading cimport HAS_GIL, dict_item, make_immortal
from dsm_native._native.values.cpython_api cimport (
    Class, Py_TPFLAGS_IMMUTABLETYPE, Py_TYPE, PyFunction_Check,
    PyType_Check, PyUnicode_DATA, PyUnicode_IS_COMPACT_ASCII,
)
from libc.string cimport memcpy, strcmp, strncmp
from posix.unistd cimport getpid

import copyreg
import _pickle as pickle  # `pickle` exports the same objects, but is slow to import
import struct
import sys
from functools import partial
from io import BytesIO

from dsm_native._native.values import script_names, stored_names
from dsm_native._native.containers import reducers as container_reducers
from dsm_native._native.hooks import resolve
from dsm_native._native.upstream import fill_value_of
from dsm_native.exceptions import ValueTypeError

cdef dict published = script_names.published
cdef object dispatch_table = copyreg.dispatch_table, pickle_loads = pickle.loads
cdef list idle_picklers = []  # a call takes one for itself, so threads and nested calls share none
make_immortal(pickle_loads)


cdef extern from "base/hash.h" nogil:
    uint64_t dsm_hash64(const void *data, size_t length, uint64_t seed) noexcept

cdef extern from "string.h":
    void *memmem(const void *text, size_t length, const void *part, size_t part_length) noexcept

cdef extern from "pthread.h":
    int pthread_atfork(void (*before)() noexcept, void (*in_parent)() noexcept,
                       void (*in_child)() noexcept)

cdef extern from "Python.h":
    const Py_buffer *PyPickleBuffer_GetBuffer(object buffer) except NULL
    PyObject *PyThreadState_GetDict()
    int PyList_SetSlice(list items, Py_ssize_t low, Py_ssize_t high, PyObject *new) except -1

cdef enum:
    ALIGNMENT = 64
    REUSED_BYTES_MAX = 2048
    SHORTER_PICKLES_MAX = 32
    LARGE_BYTES = 4096
    NUMPY_VOID = 20  # numpy itself passes the dtypes below this number out of band


cdef uint32_t pickle_check(const unsigned char *lengths, uint64_t lengths_bytes,
                           const unsigned char *pickled, uint64_t pickled_bytes) noexcept:
    cdef uint64_t seed = dsm_hash64(lengths, lengths_bytes, 0)
    return <uint32_t>dsm_hash64(pickled, pickled_bytes, seed) | 1


cdef bint pickle_is_intact(const unsigned char *text, uint64_t length) noexcept:
    cdef uint32_t count, check
    cdef uint64_t pickled, start
    if length < 16:
        return False
    memcpy(&count, text, 4)
    memcpy(&check, text + 4, 4)
    memcpy(&pickled, text + 8, 8)
    start = 16 + 8 * <uint64_t>count
    if count == 0 or pickled == 0 or start > length or pickled > length - start:
        return False
    return check == 0 or check == pickle_check(text + 8, start - 8, text + start, pickled)


cpdef bint is_read_only(object buffer) except -1:
    """Return whether the buffer's array would be unpickled as read-only without `reducers`.

    Views and the arrays that pandas exposes are read-only, but a receiver owns its copy.
    """
    cdef const Py_buffer *view = PyPickleBuffer_GetBuffer(buffer)
    return view.readonly and isinstance(
        <object>view.obj, getattr(sys.modules.get("numpy"), "ndarray", ()))


cdef class Writable:
    """Presents read-only bytes as writable to a pickler, which only reads them."""

    cdef readonly object raw

    def __getbuffer__(self, Py_buffer *buffer, int flags):
        cdef const Py_buffer *view = PyMemoryView_GET_BUFFER(self.raw)
        PyBuffer_FillInfo(buffer, self, view.buf, view.len, 0, flags)


cdef tuple writable(tuple reduction):
    cdef Writable elements
    first, *others = reduction[1]
    if type(first) is not pickle.PickleBuffer or not is_read_only(first):
        return reduction
    elements = Writable.__new__(Writable)
    elements.raw = first.raw()
    return reduction[0], (pickle.PickleBuffer(elements), *others)


def reduce_array(array):
    """Reduce an array so that its data is always out of band.

    numpy itself copies dates, slices, registered dtypes and its subclasses into the pickle. It also
    copies big-endian arrays, which then come back in native byte order.
    """
    numpy, dtype = sys.modules["numpy"], array.dtype
    if dtype.hasobject or dtype.num < 0 or array.nbytes < LARGE_BYTES and dtype.byteorder != ">":
        return writable(array.__reduce_ex__(5))
    if type(array).__name__ == "MaskedArray":
        constructor = partial(type(array), keep_mask=False, fill_value=fill_value_of(array))
        return constructor, (array.data, array.mask)
    if type(array) is not numpy.ndarray:
        return numpy.ndarray.view, (numpy.asarray(array), type(array))
    if (array.flags.c_contiguous or array.flags.f_contiguous) and dtype.num < NUMPY_VOID:
        return writable(array.__reduce_ex__(5))
    again = numpy.zeros(1).__reduce_ex__(5)[0]
    order = "F" if array.flags.f_contiguous else "C"
    laid = array.ravel(order).view("u1")
    return writable((again, (pickle.PickleBuffer(laid), dtype, array.shape, order)))


def array_reducers():
    """Return the dispatch table for the array classes that numpy has imported."""
    numpy = sys.modules.get("numpy")
    # A module that is still being imported lacks its classes.
    kinds = [getattr(numpy, name, None) for name in ("ndarray", "recarray", "matrix", "memmap")]
    kinds.append(getattr(sys.modules.get("numpy.ma"), "MaskedArray", None))
    return dict.fromkeys(filter(None, kinds), reduce_array)


def reducers():
    """Return the dispatch table for values that are stored in a region."""
    return {**array_reducers(), **container_reducers(True), **copyreg.dispatch_table}


cpdef refuse_whole_model(value):
    """Raise ValueTypeError for a model of transformers that is about to be stored.

    Its constructor registers the outputs of its class in the process, and unpickling skips that.
    """
    library = sys.modules.get("transformers.modeling_utils")
    if issubclass(type(value), getattr(library, "PreTrainedModel", ())):
        raise ValueTypeError(
            f"cannot store a whole {type(value).__name__}: a process that only unpickles it can "
            "get other outputs, such as no hidden states; call from_pretrained() in each process, "
            "or store model.state_dict() and pass it to load_state_dict(weights, assign=True)")


cdef inline bint has(bytes pickled, bytes part) noexcept:
    return memmem(<char *>pickled, len(pickled), <char *>part, len(part)) != NULL


def has_any(bytes pickled not None, parts):
    """Return whether one of the parts occurs. This is several times faster than `in`."""
    for part in parts:
        if has(pickled, part):
            return True
    return False


cpdef bint needs_reducers(bytes pickled):
    """Return whether a plain pickle must be redone with the reducers.

    That is so for Arrow and SciPy containers, and for big-endian arrays.
    """
    if has(pickled, b"pyarrow") or has(pickled, b"scipy.sparse"):
        return True
    return has(pickled, b"reconstruct") and "numpy" in sys.modules and has(pickled, b"\x8c\x01>")


cpdef bint plain_pickle_may_copy() except -1:
    """Return whether a library is imported whose own pickles copy complete containers."""
    modules = sys.modules
    return "torch" in modules or "polars" in modules


cdef long own_pid = getpid()  # the system call would take longer than encoding a dataclass


cdef void note_fork() noexcept:
    global own_pid
    own_pid = getpid()


pthread_atfork(NULL, NULL, note_fork)


def get_pid():
    """Return `os.getpid()` without a system call. It is also correct after a fork by C code."""
    return own_pid


cdef bint is_published(object name, PyObject *definition) except -1:
    cdef tuple entry = published.get(name)
    return entry is not None and <PyObject *>entry[1] == definition and <long>entry[0] == own_pid


cdef bint may_have_reducer(Class *kind) noexcept:
    cdef const char *name
    while kind != NULL:
        name = kind.tp_name
        if not kind.tp_flags & Py_TPFLAGS_IMMUTABLETYPE:
            module = dict_item(kind.tp_dict, "__module__")
            if type(module) is str and PyUnicode_IS_COMPACT_ASCII(<PyObject *>module):
                name = <const char *>PyUnicode_DATA(<PyObject *>module)
        if (strcmp(name, b"numpy.ndarray") == 0 or strncmp(name, b"torch", 5) == 0
                or strncmp(name, b"polars", 6) == 0 or strncmp(name, b"pyarrow", 7) == 0
                or strncmp(name, b"scipy.sparse", 12) == 0):
            return True
        kind = kind.tp_base
    return False


cdef inline bint is_definition(PyObject *value) noexcept:
    # Whether pickle stores the object as its name.
    cdef const char *name = Py_TYPE(value).tp_name
    return (PyType_Check(value) or PyFunction_Check(value) or strcmp(name, b"NewType") == 0
            or strcmp(name, b"functools._lru_cache_wrapper") == 0)


class OverridablePickler(pickle.Pickler):
    """A standard pickler that accepts a native method as its `reducer_override`."""

    __slots__ = ("reducer_override",)


@cython.final
@cython.internal
cdef class ValuePickler:
    """Pickles a value in one pass, with `reducers`, and publishes the script's classes in it."""

    cdef object pickler, dump, clear_memo
    cdef object root, reduction  # the value, if its reducer has run already
    cdef list chunks, buffers
    cdef dict table  # the result of `reducers`, once this value has needed it
    cdef set unpublished
    cdef Py_ssize_t longest, shorter_count

    def __cinit__(self):
        self.chunks, self.buffers, self.unpublished = [], [], set()
        self.pickler = OverridablePickler(self, 5, buffer_callback=self.buffers.append)
        self.pickler.reducer_override = self.reduce
        self.dump, self.clear_memo = self.pickler.dump, self.pickler.clear_memo

    def write(self, chunk):
        self.chunks.append(chunk if type(chunk) is bytes else bytes(chunk))

    def reduce(self, value):
        cdef Class *kind = Py_TYPE(<PyObject *>value)
        if self.reduction is not None and value is self.root:
            reduction, self.reduction = self.reduction, None
            return reduction
        if is_definition(<PyObject *>value):
            if self.is_in_script(value):
                self.note_script_name(getattr(value, "__qualname__", ""), value)
        elif may_have_reducer(kind):
            if strcmp(kind.tp_name, b"numpy.ndarray") == 0 and type(value) not in dispatch_table:
                return reduce_array(value)
            refuse_whole_model(value)
            if self.table is None:
                self.table = reducers()
            reducer = self.table.get(type(value))
            if reducer is not None:
                return reducer(value)
        return NotImplemented

    cdef inline bint is_in_script(self, object definition) except -1:
        module = getattr(definition, "__module__", None)
        return type(module) is str and <str>module in ("__main__", "__mp_main__")

    cdef int note_script_name(self, str name, object definition) except -1:
        if "." in name:
            name = name.partition(".")[0]
            definition = getattr(sys.modules["__main__"], name, None)
        if not is_published(name, <PyObject *>definition):
            self.unpublished.add(name)
        return 0

    cdef bytes pickled(self, object value, list buffers):
        try:
            if has_path_views:
                call_copying(self.dump, value)
            else:
                self.dump(value)
            if self.unpublished:
                resolve("publish_main_names")(self.unpublished)
            if self.buffers:
                buffers.extend(self.buffers)
            return self.chunks[0] if len(self.chunks) == 1 else b"".join(self.chunks)
        finally:  # the pickler must keep no part of the value alive
            self.clear_memo()
            PyList_SetSlice(self.chunks, 0, len(self.chunks), NULL)
            if self.buffers or self.unpublished:
                self.buffers.clear()
                self.unpublished.clear()
            self.table = self.root = self.reduction = None

    cdef bint is_reusable(self, Py_ssize_t length) noexcept:
        # The memo keeps its size, and clearing a large one would slow down short pickles for good.
        self.longest = max(self.longest, length)
        self.shorter_count = self.shorter_count + 1 if 2 * length < self.longest else 0
        return length <= REUSED_BYTES_MAX and self.shorter_count < SHORTER_PICKLES_MAX

    cdef void discard(self) noexcept:
        self.pickler = self.dump = self.clear_memo = None  # breaks the reference cycle


cdef list picklers_of_thread():
    # Without the GIL, threads would contend for one list and for the picklers' objects.
    cdef dict own = <dict>PyThreadState_GetDict()
    idle = own.get("dsm_native picklers")
    if idle is None:
        idle = own["dsm_native picklers"] = []
    return idle


cdef bint has_path_views = False  # of `open_frozen(by_path=True)`
cdef str COPYING = "dsm_native copies views"  # a key of the thread's state


def expect_path_views():
    """Have `call_copying` take effect from now on."""
    global has_path_views
    has_path_views = True


def is_copying():
    """Return whether this thread is within `call_copying`."""
    return COPYING in <dict>PyThreadState_GetDict()


def call_copying(function, /, *args, **kwargs):
    """Call a function whose pickles are stored, and so must not depend on a frozen file."""
    if not has_path_views or is_copying():
        return function(*args, **kwargs)
    cdef dict state = <dict>PyThreadState_GetDict()
    try:
        state[COPYING] = True
        return function(*args, **kwargs)
    finally:
        state.pop(COPYING, None)


cdef bytes pickled_object(object value, object reduction, list buffers):
    cdef ValuePickler pickler
    cdef bytes pickled = None
    cdef list idle = idle_picklers if HAS_GIL else picklers_of_thread()
    try:
        pickler = idle.pop()
    except IndexError:
        pickler = ValuePickler()
    pickler.root, pickler.reduction = value, reduction
    try:
        pickled = pickler.pickled(value, buffers)
    finally:
        if pickled is not None and pickler.is_reusable(len(pickled)):
            idle.append(pickler)
        else:
            pickler.discard()
    return pickled


cdef list pickled_parts(object value, object reduction):
    cdef list buffers = []
    return framed_parts(pickled_object(value, reduction, buffers), buffers)


cdef list framed_parts(bytes pickled, list buffers):
    if not buffers:
        return [pickled]
    raws = [pickle.PickleBuffer(buffer).raw() for buffer in buffers]
    lengths = struct.pack(f"<{len(raws) + 1}q", len(pickled), *(raw.nbytes for raw in raws))
    head = struct.pack("<2I", len(raws), pickle_check(lengths, len(lengths), pickled, len(pickled)))
    head += lengths
    parts = [head, pickled, bytes(-(len(head) + len(pickled)) % ALIGNMENT)]
    for raw in raws:
        parts += [raw, bytes(-raw.nbytes % ALIGNMENT)]
    return parts


cdef object unpickled(object data, object buffers):
    try:
        try:
            return pickle_loads(data) if buffers is None else pickle_loads(data, buffers=buffers)
        except (ModuleNotFoundError, AttributeError) as error:
            if not stored_names.lacks_own_name(error):
                raise
        return stored_names.Unpickler(BytesIO(data), buffers=buffers).load()
    except AttributeError as error:
        if b"__main__" in bytes(data):
            error.add_note(
                "the value's class is defined in the main script of the program that stored it; "
                "move the class to a module that nodes and other programs can import")
        raise


cdef tuple split_parts(object buffer):
    view = memoryview(buffer)
    count, _check, pickled = struct.unpack_from("<2Iq", view)
    lengths = struct.unpack_from(f"<{count}q", view, 16)
    start = 16 + 8 * count
    at = start + pickled + -(start + pickled) % ALIGNMENT
    buffers = []
    for length in lengths:
        buffers.append(view[at:at + length])
        at += length + -length % ALIGNMENT
    return view[start:start + pickled], buffers
