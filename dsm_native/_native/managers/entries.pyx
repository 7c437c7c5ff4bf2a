# Entries: the form in which the objects of `mp.Manager` store their keys and values.
#
# Bytes that start as a pickle does are a serialized value. A tuple holds such bytes and their large
# buffers, which borrow the value's memory. Any other entry is the value itself, which is then a
# scalar, a string, bytes or a large array. A region can therefore copy entries
# without running the program's code. No entry is an int from 2**62 on, which leaves those
# for references. Entries never outlive their manager.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from cpython.long cimport PyLong_AsLongLongAndOverflow

import io
import pickle
import sys
from functools import partial

from dsm_native._native.values import stored_names
from dsm_native._native import upstream
from dsm_native._native.values import pickles
from dsm_native._native.values.record_codec import dump_message, load_with_buffers

cdef extern from "string.h":
    void *memmem(const void *text, size_t length, const void *part, size_t part_length) noexcept

cdef enum:
    PICKLE_START = 0x80
    PROTOCOL = 5
    RECORD_PROTOCOL = 4  # with its meaning, the copy of a read-only array is writable
    INLINE_MAX = 256  # characters or bytes of an entry in a list's leaf
    ARRAY_BYTES_MIN = 16384

cdef dict reducers = upstream.find("multiprocessing.reduction:ForkingPickler._extra_reducers") or {}


cdef bint applies_to_entries(object reducer) except -1:
    # PyTorch's would hold a file open for every tensor that was ever stored. Ours protect the
    # copies that stand in for shared memory, but a stored value is an ordinary copy.
    return reducer is not None and getattr(reducer, "__module__", None) not in (
        "torch.multiprocessing.reductions", "dsm_native._values.arrays.sent_copies")


cdef inline bint is_serialized(object entry) noexcept:
    return type(entry) is bytes and <unsigned char>PyBytes_AS_STRING(entry)[0] == PICKLE_START


cdef inline bint is_scalar(object value) noexcept:
    return type(value) is int or type(value) is float or type(value) is bool or value is None


cdef inline bint is_reference(object entry) except -1:
    cdef int overflow = 0
    return type(entry) is int and (PyLong_AsLongLongAndOverflow(entry, &overflow) >> 62 == 1
                                   or overflow > 0)


cdef bint is_own_entry(object value) except -1:
    kind = type(value)
    if kind is int:
        return not is_reference(value)
    if kind is str or kind is bytes or is_scalar(value):
        return not is_serialized(value)
    return (kind is not tuple and kind is not dict and kind is not list
            and kind is getattr(sys.modules.get("numpy"), "ndarray", None)
            and value.nbytes >= ARRAY_BYTES_MIN and not value.dtype.hasobject
            and not applies_to_entries(reducers.get(kind)))


cdef object flatten(object buffer):
    if type(buffer) is bytes:
        return buffer
    return sys.modules["numpy"].frombuffer(pickle.PickleBuffer(buffer).raw(), "u1")


def _sort_buffer(list large, buffer):
    # Returns whether the buffer stays in the pickle.
    if memoryview(buffer).nbytes < ARRAY_BYTES_MIN or not upstream.find_imported("numpy"):
        return True
    large.append(buffer)
    return False


@cython.final
@cython.internal
cdef class Serializer:
    """Serializes the values of one call."""

    cdef object context, file, pickler
    cdef list buffers
    cdef bint names_script

    cdef object dump(self, object value):
        cdef list buffers = self.buffers
        cdef bytes stream = dump_message(value, reducers, RECORD_PROTOCOL, buffers, ARRAY_BYTES_MIN)
        if stream is None:
            buffers.clear()
            if self.pickler is None:
                self.create_pickler()
            self.pickler.dump(value)
            stream = self.file.getvalue()
            if len(stream) > ARRAY_BYTES_MIN:  # a large memo is slow to clear
                self.pickler = None
            else:
                self.pickler.clear_memo()
                self.file.seek(0)
                self.file.truncate()
        self.names_script |= memmem(<char *>stream, len(stream), <char *>b"_main__", 7) != NULL
        if not buffers:
            return stream
        entry = (stream, *[flatten(buffer) for buffer in buffers])
        buffers.clear()
        return entry

    cdef int create_pickler(self) except -1:
        cdef dict table = pickles.reducers()
        for kind, reducer in reducers.copy().items():
            if applies_to_entries(reducer):
                table[kind] = reducer
        table.update(self.context.list_reducers())
        self.file = io.BytesIO()
        self.pickler = pickle.Pickler(self.file, PROTOCOL,
                                      buffer_callback=partial(_sort_buffer, self.buffers))
        self.pickler.dispatch_table = table
        return 0


def encode_entries(values, context):
    """Return the entries of the values. The reducers of `ForkingPickler` apply.

    `context.list_reducers()` adds reducers. `context.publish(values)` is called if a value may
    refer to the main script.
    """
    cdef list originals = list(values)
    cdef Serializer serializer = Serializer.__new__(Serializer)
    serializer.context, serializer.buffers = context, []
    entries = [value if is_own_entry(value) else serializer.dump(value) for value in originals]
    if serializer.names_script:
        context.publish(originals)
    return entries


def encode_entry(value, context):
    """Return the entry of one value. See `encode_entries`."""
    return value if is_own_entry(value) else encode_entries((value,), context)[0]


cpdef object decode_entry(object entry):
    """Return the value of an entry."""
    buffers = None
    if type(entry) is tuple:
        entry, *buffers = entry
    elif not is_serialized(entry):
        return entry
    value = load_with_buffers(entry, buffers)
    return stored_names.loads(entry, buffers=buffers) if value is NotImplemented else value


def decode_entries(list entries not None):
    """Return the values of the entries."""
    return [decode_entry(entry) for entry in entries]


cpdef bint is_inline(object entry) except -1:
    """Return whether a list stores the entry in a leaf, and not as an object of its own."""
    if type(entry) is str or type(entry) is bytes:
        return len(entry) <= INLINE_MAX
    return is_scalar(entry)


def find_large(list entries not None):
    """Return the positions of the large entries."""
    cdef Py_ssize_t index
    return [index for index in range(len(entries)) if not is_inline(entries[index])]


def find_references(list entries not None):
    """Return the positions at which a list refers to a large entry."""
    cdef Py_ssize_t index
    return [index for index in range(len(entries)) if is_reference(entries[index])]


def are_values(list entries not None):
    """Return whether each of a list's entries is its own value."""
    for entry in entries:
        if is_serialized(entry) or is_reference(entry):
            return False
    return True


include "cells.pxi"
include "leaves.pxi"
include "runs.pxi"
include "shelves.pxi"
include "run_snapshots.pxi"
include "../values/record_opcodes.pxi"
include "plain_keys.pxi"
include "comparisons.pxi"
include "large_entries.pxi"
include "searches.pxi"
