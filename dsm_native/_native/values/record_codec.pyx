# Records: values that are pickled and unpickled without the pickle module.
#
# A record is a valid pickle, so `pickle.loads` reads it too, and with it every earlier release. It
# starts with PROTO 5 twice, which distinguishes it from the pickles of pickles.pyx. Earlier
# releases started theirs with PROTO 4. It uses only the opcodes in record_opcodes.pxi.
#
# The writer accepts a value only if it can tell, without running Python code, what pickle would do
# with each part. It leaves any other value to pickle as a whole. Only the outermost object may have
# its own reducer, which then runs before the writer starts.
#
# The items of a map refer to their classes by index instead of by name (item_pickles.pyx), and
# other task data does so for the script's classes. Such records are never the values of a region,
# and neither are messages (messages.pyx). A stored record has its arrays out of band, like any
# stored pickle, so that a view can use them in place.
#
#   record_borrowing.pxi  borrowed references without the GIL
#   record_names.pxi      strings, and the names of classes
#   record_writer.pxi     built-in types and shared references
#   record_objects.pxi    instances of classes
#   record_numpy.pxi      numpy's scalars and arrays
#   record_reader.pxi     the opcodes
#
# All state of a call is on its stack, except for the cache of names.
cimport cython
from cpython.buffer cimport (
    PyBUF_SIMPLE, PyBUF_STRIDES, PyBuffer_IsContiguous, PyBuffer_Release, PyObject_GetBuffer,
)
from cpython.dict cimport PyDict_Update
from cpython.mem cimport PyMem_Calloc, PyMem_Free, PyMem_Malloc
from cpython.ref cimport PyObject
from dsm_native._native.core cimport int64_t, uint32_t, uint64_t
from dsm_native._native.free_threading cimport HAS_GIL, is_immortal, publish
from dsm_native._native.values.cpython_api cimport *
from dsm_native._native.values.pickles cimport is_published, may_have_reducer, unpickled
from libc.stdint cimport int32_t, uintptr_t
from libc.string cimport (
    memchr, memcmp, memcpy, memset, strchr, strcmp, strlen, strncmp, strrchr, strstr,
)

import builtins
import copyreg

from dsm_native._native.containers import reducers as container_reducers
from dsm_native.exceptions import CorruptError, NestingTooDeepError


cdef extern from *:
    """
    /* gcc exhausts its inlining budget before it reaches the steps that run for each item. Without
       optimization, inlined steps share no stack space, and deep nesting would overflow it. */
    #ifdef __OPTIMIZE__
    #undef CYTHON_INLINE
    #define CYTHON_INLINE inline __attribute__((always_inline))
    #endif
    """
    uint64_t swap_bytes "__builtin_bswap64"(uint64_t word)
    int count_redundant_bits "__builtin_clrsbll"(int64_t number)
    int PySys_Audit(const char *event, const char *format, ...) except -1

cdef bytes HEADER = b"\x80\x05\x80\x05"

include "record_opcodes.pxi"
include "record_borrowing.pxi"
include "record_names.pxi"
include "record_writer.pxi"
include "record_objects.pxi"
include "record_numpy.pxi"
include "record_reader.pxi"

cdef Options STORED


cdef inline bint is_container(PyObject *value) noexcept:
    return PyDict_CheckExact(value) or PyTuple_CheckExact(value) or PyList_CheckExact(value)


cdef inline bint write_pass(Writer *writer, object value, object reduction) except -1:
    cdef PyObject *root = <PyObject *>value
    if reduction is not None:
        return write_reduction(writer, value, reduction) and write_opcode(writer, STOP)
    if not writer.memoizes and is_container(root):
        # Most records then need no memo. A cycle through the root is found in its second round.
        return write_compound(writer, root, NULL, 1) and write_opcode(writer, STOP)
    return write_value(writer, root, 0) and write_opcode(writer, STOP)


cdef bint write_record(Writer *writer, object value, object reduction, unsigned char *buffer,
                       bint can_grow, const Options *options) except -1:
    writer.options = options
    start_writer(writer, buffer, can_grow, options.protocol != 0 or options.named != NULL)
    start_borrowing()
    if (reduction is None and not is_container(<PyObject *>value)
            and is_unsupported_instance(writer, <PyObject *>value)):
        end_borrowing()
        return False
    try:
        if write_pass(writer, value, reduction):
            return True
        if not writer.needs_second_pass:
            return False
        finish_writer(writer)
        start_writer(writer, buffer, can_grow, True)
        if options.buffers != NULL:
            del (<list>options.buffers)[:]
        return write_pass(writer, value, reduction)
    except NestingTooDeepError:
        raise NestingTooDeepError(
            f"cannot store the {type(value).__name__}: it is nested more than {NESTING_MAX:,} "
            f"levels deep; flatten it") from None
    finally:
        finish_writer(writer)
        end_borrowing()


cdef Py_ssize_t encode_record(object value, unsigned char *buffer) except -1:
    cdef Writer writer
    return writer.at - buffer if write_record(&writer, value, None, buffer, False, &STORED) else 0


cdef Py_ssize_t encode_indexed(object value, list classes, dict reducers,
                               unsigned char *buffer) except -1:
    cdef Writer writer
    cdef Options options = STORED
    options.classes = <PyObject *>classes
    options.reducers = NULL if reducers is None else <PyObject *>reducers
    if not write_record(&writer, value, None, buffer, False, &options) or writer.is_plain:
        return 0
    return writer.at - buffer


cdef bytes record_bytes(object value):
    return reduced_record_bytes(value, None)


cdef object own_reduction(object value):
    cdef Class *kind = Py_TYPE(<PyObject *>value)
    if (kind.tp_flags & Py_TPFLAGS_IMMUTABLETYPE or PyType_Check(<PyObject *>value)
            or (inherits_default(kind, "__reduce_ex__") and inherits_default(kind, "__reduce__")
                and inherits_default(kind, "__getstate__")
                and class_attribute(kind, "__getnewargs__") == NULL)
            or not is_unregistered(kind) or may_have_reducer(kind)):
        return None
    return value.__reduce_ex__(5)


cdef bytes reduced_record_bytes(object value, object reduction):
    return write_bytes(value, reduction, True, &STORED)


cdef bytes write_bytes(object value, object reduction, bint can_grow, const Options *options):
    cdef unsigned char buffer[RECORD_BYTES_MAX]
    cdef Writer writer
    try:
        if not write_record(&writer, value, reduction, buffer, can_grow, options):
            return None
        if options.excess != NULL:
            options.excess[0] = writer.excess
        if writer.grown == NULL:
            return buffer[:writer.at - writer.start]
        resize_bytes(&writer.grown, writer.at - writer.start)
        return <bytes>writer.grown
    finally:
        Py_XDECREF(writer.grown)


cdef object read_record(const unsigned char *data, uint64_t length, object find_class,
                        PyObject *classes, object buffers=None):
    cdef Reader reader
    start_reader(&reader, data, length, find_class)
    reader.classes, reader.buffers = classes, <PyObject *>buffers
    start_borrowing()
    try:
        if is_record(data, length) and data[length - 1] == STOP and read_opcodes(&reader):
            return <object>reader.stack.items[0]
    except (TypeError, UnicodeDecodeError, RecursionError):  # unusable keys, or invalid UTF-8
        if reader.ran_python:
            raise
    finally:
        finish_reader(&reader)
        end_borrowing()
    raise CorruptError(f"cannot decode a record of {length} bytes: the bytes are malformed; "
                       f"store the value again or delete its key")


cdef object decode_record(const unsigned char *data, uint64_t length):
    return read_record(data, length, None, NULL)


cdef object decode_indexed(const unsigned char *data, uint64_t length, list classes):
    return read_record(data, length, None, <PyObject *>classes)


def dumps(value):
    """Return the value as a record, or None if it needs pickle."""
    return record_bytes(value)


def loads(bytes data not None, find_class=None):
    """Return the value of a record. Raises CorruptError for any other bytes.

    `find_class(module, name)` replaces the import of classes, as in `pickle.Unpickler`.
    """
    return read_record(data, len(data), find_class, NULL)


def dump_with_buffers(value, list buffers not None):
    """Return the value as a record, or None. Its arrays are out of band, and fill the list."""
    cdef Options options = STORED
    options.arrays, options.buffers = Py_None, <PyObject *>buffers
    record = write_bytes(value, None, True, &options)
    # An array may belong to a container that has its own reducer. Other values skip that lookup.
    if record is None or not buffers or not (reducers := container_reducers(True)):
        return record
    buffers.clear()
    options.reducers = <PyObject *>reducers
    return write_bytes(value, None, True, &options)


cpdef object dump_message(object value, dict reducers, int protocol, list buffers,
                          Py_ssize_t buffer_bytes_min):
    """Return a record that means what a pickle with these reducers and this protocol does, or None.

    Arrays and bytes objects of at least `buffer_bytes_min` are out of band, and fill the list.
    """
    cdef Options options = STORED
    options.arrays, options.buffers = Py_None, <PyObject *>buffers
    options.reducers, options.protocol = <PyObject *>reducers, protocol
    options.buffer_bytes_min = buffer_bytes_min
    return write_bytes(value, None, True, &options)


def dump_with_offsets(value, dict reducers not None, int protocol, list buffers not None,
                      Py_ssize_t buffer_bytes_min):
    """Return a record as `dump_message` does, for a caller that puts the buffers back in band.

    The list gets the offset of each NEXT_BUFFER, followed by its object. The reader must supply a
    bytes object for a bytes object. The second result bounds the bytes by which the record exceeds
    the value's pickle, apart from their headers and the buffers.
    """
    cdef Py_ssize_t excess = 0
    cdef Options options = STORED
    options.arrays, options.buffers = Py_None, <PyObject *>buffers
    options.reducers, options.protocol = <PyObject *>reducers, protocol
    options.buffer_bytes_min, options.lists_offsets = buffer_bytes_min, True
    options.excess = &excess
    record = write_bytes(value, None, True, &options)
    return record, excess


cpdef object load_with_buffers(object stream, object buffers):
    """Return the value of a record with out-of-band buffers, or NotImplemented for a pickle."""
    cdef Py_buffer view
    PyObject_GetBuffer(stream, &view, PyBUF_SIMPLE)
    try:
        if view.len < 4 or memcmp(view.buf, <char *>HEADER, 4):
            return NotImplemented
        return read_record(<const unsigned char *>view.buf, view.len, None, NULL, buffers)
    finally:
        PyBuffer_Release(&view)


def dump_indexed(value, list classes not None, bint can_grow, dict reducers=None, check_array=None):
    """Return a record that refers to each class by its index in the list, or None.

    The result is None if the value needs pickle, holds a function or an unlisted class, or exceeds
    RECORD_BYTES_MAX without `can_grow`. numpy's types need no index, but must not be in `reducers`.
    Each array must be small and pass `check_array`.
    """
    cdef Options options = STORED
    cdef list arrays = None if check_array is None else []
    options.classes, options.buffer_bytes_min = <PyObject *>classes, 4 * RECORD_BYTES_MAX
    options.reducers = NULL if reducers is None else <PyObject *>reducers
    options.arrays = NULL if check_array is None else <PyObject *>arrays
    record = write_bytes(value, None, can_grow, &options)
    return None if record is None or (arrays and not all(map(check_array, arrays))) else record


def dump_collecting(value, dict reducers, Py_ssize_t buffer_bytes_min, table=()):
    """Return a record or None, and four lists of the objects that the writer has met.

    These are the classes that the record names, those that it refers to by index because other
    processes cannot import them, all arrays, and the arrays and bytes objects that are out of band.
    The second list starts with `table`, whose constants the record also refers to by index.
    """
    cdef Options options = STORED
    cdef list named = [], classes = list(table), arrays = [], buffers = []
    options.named, options.classes = <PyObject *>named, <PyObject *>classes
    options.arrays, options.buffers = <PyObject *>arrays, <PyObject *>buffers
    options.reducers = NULL if reducers is None else <PyObject *>reducers
    options.buffer_bytes_min = buffer_bytes_min
    options.indexes_constants = len(classes) > 0
    try:
        record = write_bytes(value, None, True, &options)
    except NestingTooDeepError:  # only Python's recursion limit applies to task data
        record = None
    return record, named, classes, arrays, buffers


def dump_call(function, tuple arguments, Py_ssize_t buffer_count=0):
    """Return a record that calls an importable function with bytes objects and then the buffers."""
    cdef bytes argument
    cdef uint32_t length
    cdef list parts = [HEADER, f"c{function.__module__}\n{function.__name__}\n(".encode()]
    for argument in arguments:
        length = <object>len(argument)  # raises if it does not fit
        parts += b"B", (<char *>&length)[:4], argument
    parts += b"\x97" * buffer_count, b"tR."
    return b"".join(parts)


def load_indexed(bytes data not None, list classes not None, buffers=None):
    """Return the value of a record with indexes. Raises CorruptError for any other bytes."""
    return read_record(data, len(data), None, <PyObject *>classes, buffers)
