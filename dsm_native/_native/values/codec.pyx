# Encodes keys and values as bytes. The tags are part of the segment format
# (docs/formats.md), and the bytes of a key never change, because its hash places it.
#
# Keys: a str is UTF-8, an int is little-endian two's complement, and a tuple is a sequence of
# (kind, length, bytes) items. The kind is hashed with the bytes, so 1, "1" and b"1" are three keys.
# keys.py handles all other types, and typed_keys.pxi is its fast path.
# Values: exact built-in scalars and numpy arrays have their own codecs. All other values are
# pickles, which record_codec.pyx writes if it can, and pickles.pyx otherwise.
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.long cimport PyLong_AsLongLongAndOverflow, PyLong_FromLongLong
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.memoryview cimport PyMemoryView_FromObject, PyMemoryView_GET_BUFFER
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM
from cpython.unicode cimport PyUnicode_DecodeUTF8
from dsm_native._native.core cimport (
    DSM_KEY_BYTES, DSM_KEY_INTEGER, DSM_KEY_KINDS, DSM_KEY_OTHER, DSM_KEY_TEXT, DSM_KEY_TUPLE,
    dsm_key, dsm_key_hash, int64_t, uint16_t, uint32_t, uint64_t, uint8_t,
)
from dsm_native._native.replication.group cimport (
    DSM_CODEC_ABSENT, DSM_CODEC_LOST, DSM_GROUP_SIZE_MAX, dsm_sums_shm,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.values.pickles cimport framed_parts, pickled_parts, split_parts, unpickled
from dsm_native._native.values.record_codec cimport (
    NESTING_MAX, decode_record, is_record, own_reduction, reduced_record_bytes,
)
from libc.string cimport memcpy

import struct
import sys
from operator import itemgetter

from dsm_native._native.values.dtypes import dtype_of, key_of, text_of
from dsm_native._native.values.keys import as_shown, decoded, encoded
from dsm_native._native.values.record_codec import dump_with_buffers, load_with_buffers
from dsm_native.exceptions import (
    CorruptError, KeyTooLongError, KeyTypeError, NestingTooDeepError, NoReplicasAvailableError,
    ValueTypeError,
)

include "tuple_items.pxi"

cdef enum:
    TUPLE_STACK_BYTES = 512
    TUPLE_BYTES_MAX = 1 << 24  # bounds the work; each store enforces its own, lower limit

cdef object numpy = None  # imported with the first array, because that takes 0.1 s
cdef dict dtypes = {}     # text -> dtype
cdef dict texts = {}      # dtype, or its key_of -> text
cdef dict heads = {}      # first 64 bytes of an array -> parsed header
cdef int64_t ALIGNMENT = 64


cdef int load_numpy() except -1:
    global numpy
    if numpy is None:
        import numpy as module
        numpy = module
    return 0


# ---- keys -------------------------------------------------------------------------------------

include "typed_keys.pxi"


cdef bytes integer_bytes(object value):
    return value.to_bytes(value.bit_length() // 8 + 1, "little", signed=True)


cdef object text_bytes(object text):
    return text.encode("utf-8", "surrogatepass")


cdef struct TupleWriter:
    unsigned char *data  # `stack`, or memory from PyMem_Malloc
    size_t length, capacity
    unsigned char stack[TUPLE_STACK_BYTES]


cdef int grow_tuple_writer(TupleWriter *writer, size_t needed) except -1:
    if needed > TUPLE_BYTES_MAX:
        raise KeyTooLongError("cannot use the tuple as a key: it takes more than 65,535 bytes; "
                              "use a digest of it instead")
    cdef unsigned char *larger = <unsigned char *>PyMem_Malloc(2 * needed)
    if larger == NULL:
        raise MemoryError()
    memcpy(larger, writer.data, writer.length)
    if writer.data != writer.stack:
        PyMem_Free(writer.data)
    writer.data = larger
    writer.capacity = 2 * needed
    return 0


cdef inline int append_item(TupleWriter *writer, uint8_t kind, const void *data,
                            size_t length) except -1:
    cdef size_t needed = writer.length + ITEM_HEADER_BYTES + length
    if needed > writer.capacity:
        grow_tuple_writer(writer, needed)
    write_item(writer.data + writer.length, kind, data, length)
    writer.length = needed
    return 0


cdef inline int append_bytes(TupleWriter *writer, uint8_t kind, bytes data) except -1:
    return append_item(writer, kind, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))


cdef inline int append_integer(TupleWriter *writer, object item) except -1:
    # The same bytes as integer_bytes.
    cdef int64_t number
    cdef size_t length = measure_integer(item, &number)
    if length == 0:
        return append_bytes(writer, DSM_KEY_INTEGER, integer_bytes(item))
    return append_item(writer, DSM_KEY_INTEGER, &number, length)


cdef int append_key(TupleWriter *writer, object item, int depth) except -1:
    cdef size_t start
    cdef uint32_t length
    cdef uint8_t tag
    kind = type(item)
    if kind is str:
        if PyUnicode_IS_COMPACT_ASCII(item):
            return append_item(writer, DSM_KEY_TEXT, PyUnicode_DATA(item),
                               PyUnicode_GET_LENGTH(item))
        return append_bytes(writer, DSM_KEY_TEXT, text_bytes(item))
    if kind is int or kind is bool:
        return append_integer(writer, item)
    if kind is bytes:
        return append_bytes(writer, DSM_KEY_BYTES, <bytes>item)
    if item is None:
        return append_bytes(writer, DSM_KEY_OTHER, b"None")
    if kind is tuple:
        if depth == NESTING_MAX:
            raise NestingTooDeepError(f"cannot use the tuple as a key: it is nested more than "
                                      f"{NESTING_MAX:,} levels deep; flatten it")
        append_bytes(writer, DSM_KEY_TUPLE, b"")
        start = writer.length
        for inner in <tuple>item:
            append_key(writer, inner, depth + 1)
        length = <uint32_t>(writer.length - start)
        memcpy(writer.data + start - 4, &length, 4)
        return 0
    plain = encode_other_key(item, &tag)
    if tag & DSM_KEY_KINDS == 0:  # within a tuple, the original type of a number is not stored
        return append_key(writer, plain, depth)
    return append_bytes(writer, tag, plain)


cdef bytes tuple_bytes(tuple key):
    cdef TupleWriter writer
    writer.data = writer.stack
    writer.length = 0
    writer.capacity = TUPLE_STACK_BYTES
    try:
        for item in key:
            append_key(&writer, item, 1)
        return PyBytes_FromStringAndSize(<char *>writer.data, <Py_ssize_t>writer.length)
    finally:
        if writer.data != writer.stack:
            PyMem_Free(writer.data)


cdef object fill_key(object key, unsigned char *scratch, dsm_key *out):
    cdef object keep = None
    cdef Py_ssize_t length
    cdef int overflow = 0
    cdef int64_t number
    cdef uint8_t shown
    kind = type(key)
    if kind is str:
        out.kind = DSM_KEY_TEXT
        if PyUnicode_IS_COMPACT_ASCII(key):
            out.bytes = PyUnicode_DATA(key)
            length = PyUnicode_GET_LENGTH(key)
        else:
            keep = text_bytes(key)
            out.bytes = PyBytes_AS_STRING(keep)
            length = PyBytes_GET_SIZE(keep)
    elif kind is bytes:
        out.kind = DSM_KEY_BYTES
        out.bytes = PyBytes_AS_STRING(key)
        length = PyBytes_GET_SIZE(key)
    elif kind is int:
        out.kind = DSM_KEY_INTEGER
        number = PyLong_AsLongLongAndOverflow(key, &overflow)
        if overflow:
            keep = integer_bytes(key)
            out.bytes = PyBytes_AS_STRING(keep)
            length = PyBytes_GET_SIZE(keep)
        else:
            memcpy(scratch, &number, 8)
            out.bytes = scratch
            length = 8
    elif kind is tuple:
        out.kind = DSM_KEY_TUPLE
        keep = tuple_bytes(key)
        out.bytes = PyBytes_AS_STRING(keep)
        length = PyBytes_GET_SIZE(keep)
    else:
        plain = encode_other_key(key, &shown)
        if shown & DSM_KEY_KINDS == 0:
            keep = fill_key(plain, scratch, out), plain
            out.kind |= shown
            return keep
        keep = plain
        out.kind = shown
        out.bytes = PyBytes_AS_STRING(keep)
        length = PyBytes_GET_SIZE(keep)
    out.length = <uint32_t>length if length < 0xFFFFFFFF else <uint32_t>0xFFFFFFFF
    return keep


cdef object encode_key(object key, unsigned char *scratch, Handle handle, uint16_t region,
                       dsm_key *out):
    keep = fill_key(key, scratch, out)
    if keep is not None:  # Python code may have run, so another thread may have closed the handle
        handle_ready(handle)
    out.region = region
    out.hash = dsm_key_hash(handle.space, out.bytes, out.length, out.kind, region)
    return keep


cdef object encode_sought_key(object key, unsigned char *scratch, Handle handle, uint16_t region,
                              dsm_key *out):
    try:
        return encode_key(key, scratch, handle, region, out)
    except KeyTypeError as error:
        try:
            hash(key)
        except TypeError:
            raise error from None
    handle_ready(handle)
    out.kind = DSM_KEY_OTHER
    out.bytes = scratch
    out.length = 0
    out.region = region
    out.hash = dsm_key_hash(handle.space, scratch, 0, DSM_KEY_OTHER, region)
    return None


cdef object plain_key(const dsm_key *key):
    cdef uint8_t kind = key.kind & <uint8_t>DSM_KEY_KINDS
    cdef const unsigned char *text = <const unsigned char *>key.bytes
    if kind <= DSM_KEY_INTEGER:
        return decode_key(kind, text, key.length)
    return kind, text[:key.length]


cdef object malformed_key(str cause):
    return CorruptError(f"cannot decode a stored key: {cause}; run Cluster.check()")


cdef tuple decode_tuple(const unsigned char *text, uint64_t length, int depth):
    cdef uint64_t at = 0
    cdef uint32_t item_length = 0
    cdef Py_ssize_t count = 0, i
    if depth > NESTING_MAX:
        raise NestingTooDeepError(f"cannot decode a stored key: it is nested more than "
                                  f"{NESTING_MAX:,} levels deep; clear the region to remove it")
    while at + ITEM_HEADER_BYTES <= length:
        memcpy(&item_length, text + at + 1, 4)
        at += ITEM_HEADER_BYTES + <uint64_t>item_length
        count += 1
    if at != length:
        raise malformed_key("the items of a tuple do not add up to its length")
    cdef tuple items = PyTuple_New(count)
    at = 0
    for i in range(count):
        memcpy(&item_length, text + at + 1, 4)
        item = decode_nested_key(text[at], text + at + ITEM_HEADER_BYTES, item_length, depth)
        Py_INCREF(item)
        PyTuple_SET_ITEM(items, i, item)
        at += ITEM_HEADER_BYTES + <uint64_t>item_length
    return items


cdef inline object decode_integer(const unsigned char *text, uint64_t length):
    cdef uint64_t word = 0, unused_bits = 64 - 8 * length
    if length == 0 or length > 8:
        return int.from_bytes(text[:length], "little", signed=True)
    memcpy(&word, text, length)
    return PyLong_FromLongLong(<int64_t>(word << unused_bits) >> unused_bits)


cdef object decode_nested_key(uint8_t kind, const unsigned char *text, uint64_t length, int depth):
    # The original type of a number is not hashed, so it applies only if the key stays equal.
    cdef uint8_t shown = kind & ~<uint8_t>DSM_KEY_KINDS
    kind &= <uint8_t>DSM_KEY_KINDS
    if kind == DSM_KEY_TEXT:
        try:
            return PyUnicode_DecodeUTF8(<const char *>text, <Py_ssize_t>length, "surrogatepass")
        except UnicodeDecodeError:
            raise malformed_key("a string is not UTF-8") from None
    if kind == DSM_KEY_BYTES:
        return text[:length]
    if kind == DSM_KEY_INTEGER:
        number = decode_integer(text, length)
        return as_shown(number, shown) if shown else number
    if kind == DSM_KEY_TUPLE:
        return decode_tuple(text, length, depth + 1)
    return decoded(kind, text[:length])


cdef object decode_key(uint8_t kind, const unsigned char *text, uint64_t length):
    return decode_nested_key(kind, text, length, 0)


# ---- values -----------------------------------------------------------------------------------

cdef object encode_plain(object value, Encoded *out):
    cdef object keep = value
    cdef Py_ssize_t length
    cdef int overflow = 0
    cdef int64_t number
    cdef double real
    kind = type(value)
    if kind is bytes:
        out.codec = CODEC_BYTES
        out.parts[0].bytes = PyBytes_AS_STRING(value)
        length = PyBytes_GET_SIZE(value)
    elif kind is str:
        out.codec = CODEC_TEXT
        if PyUnicode_IS_COMPACT_ASCII(value):
            out.parts[0].bytes = PyUnicode_DATA(value)
            length = PyUnicode_GET_LENGTH(value)
        else:
            keep = text_bytes(value)
            out.parts[0].bytes = PyBytes_AS_STRING(keep)
            length = PyBytes_GET_SIZE(keep)
    elif kind is int:
        number = PyLong_AsLongLongAndOverflow(value, &overflow)
        if overflow:
            out.codec = CODEC_INTEGER
            keep = integer_bytes(value)
            out.parts[0].bytes = PyBytes_AS_STRING(keep)
            length = PyBytes_GET_SIZE(keep)
        else:
            out.codec = CODEC_INT64
            memcpy(out.scratch, &number, 8)
            out.parts[0].bytes = out.scratch
            length = 8
    elif kind is float:
        out.codec = CODEC_FLOAT
        real = PyFloat_AS_DOUBLE(value)
        memcpy(out.scratch, &real, 8)
        out.parts[0].bytes = out.scratch
        length = 8
    elif value is None:
        out.codec = CODEC_NONE
        out.parts[0].bytes = out.scratch
        length = 0
    elif kind is bool:
        out.codec = CODEC_BOOL
        out.scratch[0] = value is True
        out.parts[0].bytes = out.scratch
        length = 1
    else:
        return NotImplemented
    out.length = out.parts[0].length = <uint64_t>length
    return keep


cdef object dtype_text(object dtype):
    # None if it has none.
    key = dtype if dtype.names is None and dtype.metadata is None else key_of(dtype)
    known = texts.get(key, False)
    if known is not False:
        return known
    text = text_of(dtype)
    known = None if text is None else text.encode()
    if key is not None:
        if len(texts) >= 1000:
            texts.clear()
        texts[key] = known
    return known


cdef object dtype_known(bytes text):
    found = dtypes.get(text)
    if found is None:
        found = dtype_of(text.decode())
        if len(dtypes) < 1000:
            dtypes[text] = found
    return found


cdef tuple encode_array(object array, bytes text):
    fortran = array.ndim > 1 and array.flags.f_contiguous and not array.flags.c_contiguous
    head = struct.pack(f"<BBH{array.ndim}q", array.ndim, fortran, len(text), *array.shape) + text
    head += bytes(-len(head) % ALIGNMENT)
    laid = array.T if fortran else numpy.ascontiguousarray(array)
    return [head, laid.reshape(-1).view("u1") if laid.size else b""], CODEC_ARRAY


cdef class _Snapshot:
    """A copy of a value in its stored form."""

    cdef bytes data
    cdef int codec


def snapshot_value(value, bint allow_pickle):
    """Return the current state of a value, which a later put accepts in place of the value."""
    if value is None or type(value) in (bytes, str, int, float, bool):
        return value
    cdef _Snapshot snapshot = _Snapshot()
    buffers, snapshot.codec = encode_object(value, allow_pickle)
    snapshot.data = b"".join([memoryview(part).cast("B") for part in buffers])
    return snapshot


cdef tuple encode_object(object value, bint allow_pickle):
    if type(value) is _Snapshot:
        return [(<_Snapshot>value).data], (<_Snapshot>value).codec
    if strcmp(Py_TYPE(<PyObject *>value).tp_name, b"numpy.ndarray") == 0:
        load_numpy()
        text = dtype_text(value.dtype) if type(value) is numpy.ndarray else None
        if text is not None:
            return encode_array(value, text)
    if not allow_pickle:
        raise ValueTypeError(
            f"values of type {type(value).__module__}.{type(value).__qualname__} need pickle, "
            f"which this region refuses (allow_pickle=False); store None, bool, int, float, str, "
            f"bytes or a numpy array without objects")
    cdef list arrays = []
    cdef bytes record = dump_with_buffers(value, arrays)
    if record is not None:
        return framed_parts(record, arrays), CODEC_PICKLE_BUFFERS if arrays else CODEC_PICKLE
    try:
        reduction = own_reduction(value)
        record = None if reduction is None else reduced_record_bytes(value, reduction)
        parts = pickled_parts(value, reduction) if record is None else [record]
    except RecursionError as error:
        raise NestingTooDeepError(
            f"cannot store the {type(value).__name__}: pickling it exceeded Python's recursion "
            f"limit; flatten it") from error
    return parts, CODEC_PICKLE if len(parts) == 1 else CODEC_PICKLE_BUFFERS


cdef object decode_plain(uint8_t codec, const unsigned char *text, uint64_t length):
    cdef int64_t number
    cdef double real
    if codec == CODEC_BYTES:
        return PyBytes_FromStringAndSize(<const char *>text, <Py_ssize_t>length)
    if codec == CODEC_TEXT:
        return PyUnicode_DecodeUTF8(<const char *>text, <Py_ssize_t>length, "surrogatepass")
    if codec == CODEC_INT64 and length == 8:
        memcpy(&number, text, 8)
        return PyLong_FromLongLong(number)
    if codec == CODEC_FLOAT and length == 8:
        memcpy(&real, text, 8)
        return real
    if codec == CODEC_NONE:
        return None
    if codec == CODEC_BOOL and length == 1:
        return text[0] != 0
    if codec == CODEC_INTEGER:
        return int.from_bytes(text[:length], "little", signed=True)
    return NotImplemented


cdef uint8_t strip_stamp(uint8_t codec, const unsigned char *text, uint64_t *length,
                         uint64_t *version) except? 0:
    cdef dsm_sums_shm sums
    if length[0] < sizeof(uint64_t):
        raise CorruptError(
            f"cannot decode a stored value: its {length[0]} bytes are too few for a timestamp; "
            "run Cluster.check()")
    length[0] -= sizeof(uint64_t)
    memcpy(version, text + length[0], sizeof(uint64_t))
    if codec != CODEC_COUNTED:
        return codec
    if length[0] < sizeof(sums):
        raise CorruptError(
            f"cannot decode a stored counter: its {length[0]} bytes are too few for its sums; run "
            "Cluster.check()")
    length[0] -= sizeof(sums)
    memcpy(&sums, text + length[0], sizeof(sums))
    return <uint8_t>sums.codec


def without_stamp(uint8_t codec, bytes data):
    """Split a replica's value into (codec, bytes, timestamp). Return None for a tombstone."""
    cdef uint64_t length = len(data), stamp = 0
    if codec == DSM_CODEC_ABSENT:
        return None
    codec = strip_stamp(codec, data, &length, &stamp)
    return codec, data[:length], stamp


class SiblingList(list):
    """The (timestamp, value) pairs of a key, oldest first. `clocks` maps a timestamp to the packed
    vector clock of its write, if that was stored."""

    __slots__ = ("clocks",)

    def __reduce__(self):
        return list, (list(self),)


cdef object decode_siblings(object buffer):
    # The layout is described in csrc/replica/merge.c.
    cdef Py_ssize_t clock_bytes = DSM_GROUP_SIZE_MAX * 8, at = clock_bytes, end
    view = memoryview(buffer)
    found = SiblingList()
    found.clocks = clocks = {}
    while at < len(view):
        stamp, codec, length = struct.unpack_from("<3Q", view, at)
        at += 24
        end = at + length
        if codec & 256:  # DSM_SIBLING_CLOCKED
            clocks[stamp] = bytes(view[at:at + clock_bytes])
            at += clock_bytes
        found.append((stamp, decode_value(codec & 255, bytearray(view[at:end]))))
        at = end
    found.sort(key=itemgetter(0))
    return found


cdef tuple array_head(const unsigned char *text, uint64_t length):
    # (shape, dtype, offset of the data, None, order): the arguments of numpy.ndarray
    cdef uint64_t ndim = text[0], described = text[2] | text[3] << 8
    cdef uint64_t start = 4 + 8 * ndim, end = start + described
    if length < 4 or end > length:
        raise CorruptError(
            f"cannot decode a stored array: its header needs {end} bytes, but the value has "
            f"{length}; run Cluster.check()")
    shape = struct.unpack(f"<{ndim}q", text[4:start])
    dtype = dtype_known(text[start:end])
    return shape, dtype, end + -end % ALIGNMENT, "F" if text[1] else "C"


cdef object decode_array(object buffer):
    window = PyMemoryView_FromObject(buffer)  # a typed memoryview would add 20% to view()
    cdef const unsigned char *start = <const unsigned char *>PyMemoryView_GET_BUFFER(window).buf
    cdef uint64_t length = <uint64_t>PyMemoryView_GET_BUFFER(window).len
    cdef bytes key = start[:min(length, <uint64_t>ALIGNMENT)]
    load_numpy()
    # Most headers fit 64 bytes and recur among similar arrays, so parsed headers are cached.
    known = heads.get(key)
    if known is None:
        known = array_head(start, length)
        if known[2] == <uint64_t>ALIGNMENT and len(heads) < 1000:
            heads[key] = known
    dtype = known[1]
    if dtype.names is not None:  # copied, because fields can be renamed in place
        dtype = dtype.newbyteorder("|")
    return numpy.ndarray(known[0], dtype, window, known[2], None, known[3])


cdef object decode_pickle(object buffer):
    cdef Py_buffer view
    PyObject_GetBuffer(buffer, &view, PyBUF_SIMPLE)
    try:
        if is_record(<const unsigned char *>view.buf, view.len):
            return decode_record(<const unsigned char *>view.buf, view.len)
    finally:
        PyBuffer_Release(&view)
    return unpickled(buffer, None)


cdef object decode_object(uint8_t codec, object buffer):
    if codec == CODEC_ARRAY:
        return decode_array(buffer)
    if codec == CODEC_PICKLE:
        return decode_pickle(buffer)
    if codec == CODEC_SIBLINGS:
        return decode_siblings(buffer)
    if codec == DSM_CODEC_LOST:  # among siblings, or before sums
        raise NoReplicasAvailableError(
            "cannot read the value: it was lost with its last replica; write the key again")
    if codec != CODEC_PICKLE_BUFFERS:
        raise CorruptError(
            f"cannot decode a stored value: unknown codec {codec}; run Cluster.check()")
    stream, buffers = split_parts(buffer)  # the arrays view `buffer`, and are writable if that is
    value = load_with_buffers(stream, buffers)
    return unpickled(stream, buffers) if value is NotImplemented else value


cdef object decode_value(uint8_t codec, bytearray copy):
    value = decode_plain(codec, <unsigned char *><char *>copy, len(copy))
    return decode_object(codec, copy) if value is NotImplemented else value


def copy_as_stored(value, bint allow_pickle):
    """Return what a read would give after a put of the value, or the value if it is immutable."""
    if value is None or type(value) in (bytes, str, int, float, bool):
        return value
    buffers, codec = encode_object(value, allow_pickle)
    return decode_value(codec, bytearray().join([memoryview(it).cast("B") for it in buffers]))
