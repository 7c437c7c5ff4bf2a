# cython: auto_pickle=False
# Frozen containers. An *image* is one immutable block of bytes that holds a value with all of its
# parts (docs/formats.md). A view refers to one container in an image.
#
#   image.pxi    the header, the checksums, and checked access to rows and strings
#   fetching.pxi reads from the disk without readahead
#   reader.pxi   words to objects, either as views or as private copies
#   shapes.pxi   a cache of the keys of small dicts
#   keys.pxi     the hash of keys, and lookups
#   scratch.pxi  the writer's temporary memory
#   window.pxi, sorter.pxi, spills.pxi   what replaces that memory while a file is written
#   objects.pxi  instances and arrays to nodes
#   writer.pxi   objects to words
#   view.pxi     what the public types have in common
#   dict.pxi, list.pxi, set.pxi   the public types
#   addresses.pxi    their addresses, which are not reused
#   attributes.pxi   the containers of an object that is frozen with its attributes
#   file.pxi     the images of frozen files
#   globals.pxi  the classes and functions that their pickles name
#   samples.pxi  the views within the samples of a data loader
#   private.pxi  writes to the arrays of an image
#   code.pxi     the instructions of a function, for its fingerprint
#
# An image is complete before any view of it exists, so a kill leaves nothing to repair. Any number
# of threads may read it. Stored pickles name `load_frozen`, `load_attribute` and `open_view`, which
# must keep their module and names.
cimport cython
from cpython.buffer cimport PyBUF_WRITE, PyBuffer_FillInfo
from cpython.dict cimport PyDict_Copy, PyDict_Keys
from cpython.exc cimport PyErr_CheckSignals
from cpython.list cimport PyList_GET_ITEM, PyList_New, PyList_SET_ITEM, PyList_SetItem
from cpython.memoryview cimport PyMemoryView_FromMemory, PyMemoryView_GET_BUFFER
from cpython.number cimport PyIndex_Check, PyNumber_AsSsize_t, PyNumber_Multiply
from cpython.object cimport (
    Py_EQ, Py_NE, PyObject_IsInstance, PyObject_RichCompare, PyObject_RichCompareBool,
)
from cpython.ref cimport Py_INCREF, PyObject
from cpython.sequence cimport PySequence_Fast_GET_SIZE, PySequence_Fast_ITEMS
from cpython.slice cimport PySlice_GetIndicesEx
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM
from cpython.weakref cimport PyWeakref_NewRef
from dsm_native._native.core cimport (
    DSM_KEY_OTHER, dsm_key, int64_t, uint8_t, uint32_t, uint64_t,
)
from dsm_native._native.free_threading cimport HAS_GIL, dict_item, increment, list_item
from dsm_native._native.values.codec cimport (
    CODEC_ARRAY, CODEC_PICKLE, CODEC_PICKLE_BUFFERS, decode_key, decode_object, encode_object,
    fill_key,
)
from dsm_native._native.values.pickles cimport pickled_parts, unpickled
from dsm_native._native.values.record_codec cimport NESTING_MAX, decode_record, is_record
from libc.errno cimport errno
from libc.stdint cimport uint16_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp, memcpy, memset
from posix.mman cimport (
    MADV_DONTNEED, MADV_WILLNEED, MAP_ANONYMOUS, MAP_FAILED, MAP_PRIVATE, PROT_READ, PROT_WRITE,
    madvise, munmap,
)

import copyreg
import mmap
import os
import reprlib
import sys
from _pickle import PickleBuffer
from collections import Counter, OrderedDict, UserDict, UserString, abc, defaultdict
from copy import copy, deepcopy
from enum import Enum, Flag
from itertools import chain, filterfalse, islice
from numbers import Number
from types import GenericAlias, MappingProxyType, MethodType

from dsm_native._native.arrays.files import read_available_bytes
from dsm_native._native.hooks import resolve
from dsm_native._native.values.pickles import Writable, has_any, is_copying
from dsm_native._native.values.record_codec import load_with_buffers
from dsm_native._native.values.script_names import frozen_names
from dsm_native._native.values.view import PinnedBuffer
from dsm_native.exceptions import (
    CorruptError, KeyTypeError, NestingTooDeepError, NewerFormatError, UsageError, ValueTypeError,
)


cdef extern from "base/hash.h" nogil:
    uint64_t dsm_hash64(const void *data, size_t length, uint64_t seed) noexcept

cdef extern from "string.h":
    void *memmem(const void *text, size_t length, const char *part, size_t part_length) noexcept

cdef extern from "Python.h":
    """
    static PyObject *dsm_repeat_items(PyObject *sequence, Py_ssize_t times) {
      PyObject *items = PySequence_List(sequence);
      PyObject *repeated = items ? PySequence_InPlaceRepeat(items, times) : NULL;
      Py_XDECREF(items);
      return repeated;
    }
    static void dsm_mark_collections(PyObject *mapping, PyObject *sequence) {
      ((PyTypeObject *)mapping)->tp_flags |= Py_TPFLAGS_MAPPING;  /* for `match` */
      ((PyTypeObject *)sequence)->tp_flags |= Py_TPFLAGS_SEQUENCE;
      ((PyTypeObject *)mapping)->tp_as_sequence->sq_item = NULL;  /* or numpy reads its keys */
      /* The slots of a list. Otherwise a numpy integer multiplies each item. */
      ((PyTypeObject *)sequence)->tp_as_number->nb_multiply = NULL;
      ((PyTypeObject *)sequence)->tp_as_sequence->sq_repeat = dsm_repeat_items;
    }
    /* Whether the current frame or its caller belongs to the module. */
    static int dsm_is_near_module(PyObject *module) {
      PyFrameObject *frame = PyModule_Check(module) ? PyEval_GetFrame() : NULL;
      if (frame == NULL) return 0;
      if (PyEval_GetGlobals() == PyModule_GetDict(module)) return 1;
      if ((frame = PyFrame_GetBack(frame)) == NULL) return 0;
      PyObject *names = PyFrame_GetGlobals(frame);
      int is_near = names == PyModule_GetDict(module);
      Py_DECREF(names);
      Py_DECREF(frame);
      return is_near;
    }
    """
    bint dsm_is_near_module(object module)
    PyObject *PyImport_GetModuleDict()
    object PyUnicode_New(Py_ssize_t length, Py_UCS4 highest)
    void dsm_mark_collections(object mapping, object sequence)
    PyObject *PyEval_GetGlobals()
    Py_ssize_t Py_REFCNT(object value)
    void *Py_TYPE(PyObject *value)
    int Py_EnterRecursiveCall(const char *where) except -1
    void Py_LeaveRecursiveCall()
    bint PyUnicode_IS_COMPACT_ASCII(object text)
    Py_ssize_t PyUnicode_GET_LENGTH(object text)
    void *PyUnicode_DATA(object text)
    bint PyUnicode_IS_COMPACT(object text)
    uint32_t PyUnicode_READ_CHAR(object text, Py_ssize_t index)
    object PyUnicode_DecodeUTF8(const char *text, Py_ssize_t length, const char *errors)
    long long PyLong_AsLongLongAndOverflow(object number, int *overflow)
    int count_leading_zeros "__builtin_clzll"(uint64_t word)
    int count_ones "__builtin_popcountll"(uint64_t word)
    void prefetch "__builtin_prefetch"(const void *address)

include "image.pxi"
include "fetching.pxi"
include "reader.pxi"
include "shapes.pxi"
include "keys.pxi"
include "scratch.pxi"
include "sorter.pxi"
include "window.pxi"
include "objects.pxi"
include "writer.pxi"
include "spills.pxi"
include "view.pxi"
include "dict.pxi"
include "list.pxi"
include "set.pxi"
include "addresses.pxi"
include "attributes.pxi"
include "file.pxi"
include "globals.pxi"
include "samples.pxi"
include "private.pxi"
include "code.pxi"

dsm_mark_collections(FrozenDict, FrozenList)
abc.Mapping.register(FrozenDict)
abc.Sequence.register(FrozenList)
abc.Set.register(FrozenSet)
abc.KeysView.register(_FrozenKeys)
abc.ValuesView.register(_FrozenValues)
abc.ItemsView.register(_FrozenItems)

# The types that the writer stores itself. It leaves all others to the codec.
CONTAINER_TYPES = frozenset({
    dict, list, set, frozenset, tuple, Counter, OrderedDict, defaultdict, MappingProxyType,
})
NATIVE_TYPES = CONTAINER_TYPES | {
    FrozenDict, FrozenList, FrozenSet, str, bytes, int, float, bool, type(None),
}


def freeze_value(value, bint keeps_classes=False, draft=None):
    """Write a value into a new image, and return what a read of it gives.

    The image is in shared memory, or in a scratch file beside the `draft` of a frozen file.
    """
    cdef Writer writer = Writer(None, draft and draft.create_scratch())
    if keeps_classes:
        writer.keep_classes()
    cdef Image image = writer.build(value, NO_STREAM).place()
    return read(image, image.root)


def thaw_view(View view not None):
    """Return a private copy with built-in containers."""
    return decode_view(view, False)


cdef object decode_view(View view, bint shares_arrays):
    cdef Decoder decoder = create_decoder(view.image, True)
    decoder.shares_arrays = shares_arrays
    return decoder.decode_view(view)


def load_frozen(data, definitions=None):
    """Unpickle a frozen container, given the definitions of the script that its items use."""
    held = resolve("frozen_images").bind_definitions(definitions) if definitions else None
    cdef Image image = resolve("frozen_images").adopt(memoryview(data))
    image.definitions = held
    return read(image, image.root)


def locate_view(View view not None):
    """Return the arguments of `open_view`, and whether the view is the whole image."""
    place = view.image, view.word, view.start, view.step, view.length, view.owner, view.index
    return place, view.is_root()


class StandIn:
    """The base class of an object that replaces an image, and each view of it."""


def open_view(image not None, uint64_t word, start, step, count, owner=None, index=0):
    """Return the view that `locate_view` has described."""
    if type(image) is not Image and isinstance(image, StandIn):
        return image
    cdef View view = read(image, word)
    view.start, view.step, view.length = start, step, count
    view.owner, view.index = owner, index
    return view
