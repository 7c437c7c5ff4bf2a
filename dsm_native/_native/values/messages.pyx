# Messages: values with the meaning that `multiprocessing` gives them in its pools and queues.
#
# A message is a record if possible. Otherwise it is a pickle at Python's default protocol, with the
# reducers of `ForkingPickler`. Either way, the elements of large arrays stay outside the stream.
# Protocol 4 has no opcode for that, so a pickle calls `find_buffer`. Messages are never stored.
#
# One meaning differs: an item or a result carries the elements of a CPU tensor, which PyTorch's
# reducer would leave with the sender (_tasks/shipping/sent_tensors.py).
#
# A reducer may *export* a descriptor, which the sender holds until its receiver fetches it. A
# failed pickle closes its exports at once, and a call closes those that are left when it ends.
cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.ref cimport PyObject
from dsm_native._native.values.cpython_api cimport Class, class_attribute
from dsm_native._native.values.record_codec cimport dump_message, load_with_buffers

import copyreg
import io
import pickle
import sys
from contextvars import ContextVar
from functools import partial
from multiprocessing import reduction
from operator import itemgetter

from dsm_native._native import hooks, upstream
from dsm_native._native.values.generators import generator_reducers
from dsm_native._native.values.hold import Hold, reduce_argument, reduce_result
from dsm_native._native.values.indexes import index_reducers

cdef enum:
    BUFFER_BYTES_MIN = 16384  # a shorter buffer is copied faster than it is passed
    NUMPY_KINDS = 24  # numbers of numpy's own element types

cdef object ForkingPickler = reduction.ForkingPickler, Pickler = pickle.Pickler
cdef object PickleBuffer = pickle.PickleBuffer, pickle_loads = pickle.loads
cdef int PROTOCOL = pickle.DEFAULT_PROTOCOL
cdef dict dispatch_table = copyreg.dispatch_table, modules = sys.modules
cdef object reducers = upstream.find("multiprocessing.reduction:ForkingPickler._extra_reducers")
cdef object current_buffers = ContextVar("buffers")  # of the pickle that is being loaded
cdef object ndarray = None, create_scalar = None, sharer = None
cdef dict scalar_reducers = {}
# Whether the last value with an override had shared arrays. The next one then skips the attempt at
# a record, which would copy their elements only to be discarded. Both forms mean the same.
cdef bint expects_shared_arrays = False


cdef object own_method(str name):
    # A method of `ForkingPickler`, unless the program has replaced it.
    method = vars(ForkingPickler).get(name)
    home = getattr(getattr(method, "__func__", method), "__globals__", None)
    return method if home is vars(reduction) else None


cdef object own_init = own_method("__init__"), own_dumps = own_method("dumps")


cdef inline PyObject *attribute_of(object kind, str name) noexcept:
    return class_attribute(<Class *><PyObject *>kind, name)


cpdef bint is_customized() noexcept:
    """Return whether the program has patched `ForkingPickler`, for example to pickle with dill."""
    return (type(reducers) is not dict
            or attribute_of(ForkingPickler, "dumps") != <PyObject *>own_dumps
            or attribute_of(ForkingPickler, "__init__") != <PyObject *>own_init
            or attribute_of(ForkingPickler, "loads") != <PyObject *>pickle_loads
            or attribute_of(ForkingPickler, "reducer_override") != NULL
            or attribute_of(ForkingPickler, "dump") != attribute_of(Pickler, "dump")
            or attribute_of(ForkingPickler, "persistent_id")
            != attribute_of(Pickler, "persistent_id"))


def _reduce_scalar(scalar):
    # As its `__reduce__`, which imports a module on each call.
    cdef Py_buffer view
    PyObject_GetBuffer(scalar, &view, PyBUF_SIMPLE)
    try:
        return create_scalar, (scalar.dtype, PyBytes_FromStringAndSize(<char *>view.buf, view.len))
    finally:
        PyBuffer_Release(&view)


cdef bint find_numpy() except -1:
    global ndarray, create_scalar
    if ndarray is None:
        numpy = sys.modules.get("numpy")
        if numpy is None or upstream.is_being_imported(getattr(numpy, "__spec__", None)) or (
                not isinstance(getattr(numpy, "ndarray", None), type)):
            return False
        create_scalar = numpy.int8().__reduce__()[0]
        for code in "?bBhHiIlLefdFD":
            scalar_reducers[numpy.dtype(code).type] = _reduce_scalar
        ndarray = numpy.ndarray
    return True


def find_buffer(index, bint is_read_only):
    """Return a buffer of the message that is being loaded."""
    buffer = current_buffers.get()[index]
    return memoryview(buffer).toreadonly() if is_read_only else buffer


class _BufferReference(tuple):
    def __reduce__(self):
        return find_buffer, tuple(self)


@cython.final
@cython.internal
cdef class Output:
    """Collects the stream and the buffers of one pickle."""

    cdef list chunks, buffers

    def write(self, chunk):
        self.chunks.append(chunk.raw() if type(chunk) is PickleBuffer else chunk)

    def reduce_array(self, array):
        """Reduce an exact array with the result that its own reducer has."""
        dtype, flags = array.dtype, array.flags
        if dtype.hasobject or not dtype.isnative or not 0 <= dtype.num < NUMPY_KINDS:
            return array.__reduce_ex__(PROTOCOL)
        cdef bint is_small = array.nbytes < BUFFER_BYTES_MIN, is_read_only = False
        if PROTOCOL == 4:
            if is_small:
                return ndarray, (0,), (1, array.shape, dtype, flags.fnc, array.tobytes("A"))
        elif is_small or (array.ndim > 2 and not flags.forc) or not (
                flags.writeable or dtype.kind in "biufc"):
            return array.__reduce_ex__(PROTOCOL)
        else:
            is_read_only = flags.forc and memoryview(array.ravel("A").view("u1")).readonly
        order = "F" if flags.fnc else "C"
        self.buffers.append(array.ravel(order).view("u1"))
        reference = _BufferReference((len(self.buffers) - 1, is_read_only))
        return ndarray, (array.shape, dtype, reference, 0, None, order)

    def reduce_arrow_buffer(self, buffer):
        """Reduce the memory of an Arrow array, which its own reducer copies into the stream."""
        if buffer.size < BUFFER_BYTES_MIN or not getattr(buffer, "is_cpu", True):
            return buffer.__reduce_ex__(PROTOCOL)
        self.buffers.append(buffer)
        reference = _BufferReference((len(self.buffers) - 1, not buffer.is_mutable))
        return modules["pyarrow"].py_buffer, (reference,)


@cython.final
@cython.internal
cdef class TensorOverride:
    """A `reducer_override` that handles the tensors and storages which an earlier one leaves."""

    cdef object earlier
    cdef tuple kinds
    cdef bint is_result

    def __call__(self, value):
        reduced = NotImplemented if self.earlier is None else self.earlier(value)
        if reduced is NotImplemented and issubclass(type(value), self.kinds):
            return hooks.resolve("sent tensors")(value, self.is_result)
        return reduced


cdef object add_tensor_override(object override, bint is_result):
    torch = upstream.find_imported("torch")
    if not hasattr(torch, "UntypedStorage"):
        return override
    cdef TensorOverride added = TensorOverride.__new__(TensorOverride)
    added.earlier, added.is_result = override, is_result
    added.kinds = torch.Tensor, torch.UntypedStorage
    return added


class _OverridablePickler(pickle.Pickler):
    __slots__ = ("reducer_override",)


@cython.final
@cython.internal
cdef class Exports:
    """Closes the descriptors of a pickle that no receiver has fetched, when it is freed."""

    cdef list keys

    def __del__(self):
        upstream.close_shared_descriptors(self.keys)


cdef object read_sharer_key():
    # Returns the number of descriptors that this process has exported so far.
    global sharer
    if sharer is None:
        if "multiprocessing.resource_sharer" not in modules:
            return 0
        sharer = upstream.find("multiprocessing.resource_sharer:_resource_sharer")
    return getattr(sharer, "_key", 0)


cdef list list_pickled(object pickler):
    # Returns the objects of a pickler's memo, in the order of the stream.
    return [entry[1] for entry in sorted(pickler.memo.copy().values(), key=itemgetter(0))]


cdef int withdraw_named_storages(list objects) except -1:
    # PyTorch's "file_system" strategy counts a reference for the receiver, which a load gives back.
    reductions = modules["torch.multiprocessing.reductions"]
    rebuild = getattr(reductions, "rebuild_storage_filename", None)
    storage = modules["torch"].UntypedStorage
    if rebuild is not None:
        for one in objects:
            if type(one) is tuple and len(one) == 4 and one[0] is storage and type(one[2]) is bytes:
                rebuild(*one)
    return 0


cpdef object run_pickler(object pickler, object value, list lent=None, object memo=None):
    """Call `pickler.dump`, and leave no export behind. `memo` is the one that it continues."""
    # The memo distinguishes the exports of this pickle from those of other threads.
    cdef Exports exports
    last_key = read_sharer_key()
    try:
        pickler.dump(value)
    except BaseException:
        lent = []  # which is freed with this call
        if upstream.find_imported("torch.multiprocessing.reductions"):
            withdraw_named_storages(list_pickled(pickler)[0 if memo is None else len(memo.copy()):])
        raise
    finally:
        if lent is not None and read_sharer_key() != last_key:
            exports = Exports.__new__(Exports)
            exports.keys = upstream.list_shared_descriptors(list_pickled(pickler), last_key)
            lent.append(exports)


cdef bytes pickle_customized(object value, object override, object check_buffer, list lent):
    if override is None:
        return bytes(ForkingPickler.dumps(value))
    file = io.BytesIO()
    run_pickler(upstream.create_forking_pickler(file, None, override, check_buffer), value, lent)
    return file.getvalue()


cdef object create_pickler(Output output, int protocol, object override, bint is_result,
                           object check_buffer, list lent):
    cdef dict table = {}
    if find_numpy():
        table = scalar_reducers.copy()
        table[ndarray] = output.reduce_array
        table.update(index_reducers())
    if "pyarrow" in modules and hasattr(arrow := modules["pyarrow"], "ResizableBuffer"):
        table[arrow.Buffer] = table[arrow.ResizableBuffer] = output.reduce_arrow_buffer
    if lent is not None:  # a pool's call, unlike a result or an item of a queue
        table.update(generator_reducers())
    table.update(dispatch_table)
    table.update(reducers)
    if (is_result or lent is not None) and Hold in table:
        table[Hold] = reduce_result if is_result else partial(reduce_argument, lent)
    copies = sys.modules.get("dsm_native._values.arrays.sent_copies")
    adapt = getattr(copies, "adapt_reducers", None)
    if adapt is not None:
        adapt(table, output.reduce_array, is_result, override is not None)
    if lent is None and "torch" in modules:
        override = add_tensor_override(override, is_result)
    kind = Pickler if override is None else _OverridablePickler
    pickler = kind(output, protocol, True, check_buffer if protocol >= 5 else None)
    if override is not None:
        pickler.reducer_override = override
    pickler.dispatch_table = table
    return pickler


cdef bytes pickle_value(object value, list buffers, object override, bint is_result,
                        object check_buffer, list lent):
    cdef Output output = Output.__new__(Output)
    output.chunks, output.buffers = [], buffers
    pickler = create_pickler(output, PROTOCOL, override, is_result, check_buffer, lent)
    run_pickler(pickler, value, lent)
    return b"".join(output.chunks)


def dump_part(value, override, buffer_callback, list lent, memo=None):
    """Serialize as `dumps` does, but always as a pickle of protocol 5.

    Return the list of the stream and the buffers of its arrays, and the pickler's memo. A part that
    gets the `memo` of an earlier part refers to the objects of that part.
    """
    cdef Output output = Output.__new__(Output)
    output.chunks, output.buffers = [], []
    pickler = create_pickler(output, 5, override, False, buffer_callback, lent)
    if memo is not None:
        pickler.memo = memo
    run_pickler(pickler, value, lent, memo)
    message = [b"".join(output.chunks), *[PickleBuffer(one).raw() for one in output.buffers]]
    output.chunks = output.buffers = None  # the memo keeps the pickler alive
    return message, pickler.memo


def load_parts(list messages, list pickle_buffers):
    """Return the values of the parts of `dump_part`, which may refer to the earlier ones."""
    cdef list values = []
    file = io.BytesIO()
    unpickler = pickle.Unpickler(file, buffers=pickle_buffers)
    for message in messages:
        file.__init__(message[0])  # one unpickler reads all, because a memo cannot be assigned
        token = current_buffers.set(message[1:])
        try:
            values.append(unpickler.load())
        finally:
            current_buffers.reset(token)
    return values


cpdef object dumps(object value, object override=None, bint is_result=False, check_buffer=None,
                   list lent=None):
    """Serialize a value as `ForkingPickler.dumps` does, and raise what that raises.

    The result is the stream, or a list of the stream and memoryviews of bytes. Those refer to the
    value's own memory, so the caller must copy them before the program can change the value.
    `override` is a `reducer_override` that gets the first chance at each array. `is_result` marks
    the result of a task, whose shared arrays become writable copies. With `override`,
    `check_buffer` is called with each `PickleBuffer`, and must return True. `lent` receives the
    holds of managed objects and the exports. The caller must retain it until the message is loaded.
    """
    message = dump_record(value, override)
    if message is None:
        return dump_pickle(value, override, is_result, check_buffer, lent)
    return message


cdef inline object join_parts(object stream, list buffers):
    return [stream, *[PickleBuffer(one).raw() for one in buffers]] if buffers else stream


cdef object dump_record(object value, object override):
    # The first half of `dumps`, which runs no reducer. Returns None if the value needs the second.
    cdef list buffers = []
    if is_customized() or (override is not None and expects_shared_arrays):
        return None
    stream = dump_message(value, reducers, PROTOCOL, buffers, BUFFER_BYTES_MIN)
    if stream is None or (override is not None and b"ndarray" in stream):
        return None
    return join_parts(stream, buffers)


cdef object dump_pickle(object value, object override, bint is_result=False, check_buffer=None,
                        list lent=None):
    global expects_shared_arrays
    cdef list buffers = []
    if is_customized():
        return pickle_customized(value, override, check_buffer, lent)
    stream = pickle_value(value, buffers, override, is_result, check_buffer, lent)
    if override is not None:
        expects_shared_arrays = b"arrays.shared_views" in stream
    return join_parts(stream, buffers)


cpdef object loads(object stream, object buffers=None):
    """Return the value of a message.

    The value adopts the buffers, which must be private, writable and aligned to 16 bytes. In place
    of a view of a bytes object, the caller may pass a bytes object, which saves a copy.
    """
    value = load_with_buffers(stream, buffers)
    if value is not NotImplemented:
        return value
    if not buffers:
        return ForkingPickler.loads(stream)
    token = current_buffers.set(buffers)
    try:
        return ForkingPickler.loads(stream)
    finally:
        current_buffers.reset(token)
