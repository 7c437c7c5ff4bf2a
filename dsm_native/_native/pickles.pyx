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
from dsm_native._native.core cimport uint32_t, uint64_t
from libc.string cimport memcpy

import copyreg
import io
import _pickle as pickle  # `pickle` exports the same objects, but is slow to import
import struct
import sys
from functools import partial

from dsm_native._native.containers import reducers as container_reducers
from dsm_native._native.hooks import resolve

cdef object pickled_by_name = None  # set once a value has used a class of `__main__`


cdef extern from "base/hash.h" nogil:
    uint64_t dsm_hash64(const void *data, size_t length, uint64_t seed) noexcept

cdef extern from "string.h":
    void *memmem(const void *text, size_t length, const void *part, size_t part_length) noexcept

cdef extern from "Python.h":
    const Py_buffer *PyPickleBuffer_GetBuffer(object buffer) except NULL

cdef enum:
    ALIGNMENT = 64
    COPIED_BYTES_MAX = 32768  # a shorter pickle is not worth redoing with the reducers
    LARGE_BYTES = 4096
    NUMPY_VOID = 20  # numpy itself passes the dtypes below this number out of band


cdef uint32_t pickle_check(const unsigned char *lengths, uint64_t lengths_bytes,
                           const unsigned char *pickled, uint64_t pickled_bytes) noexcept:
    cdef uint64_t seed = dsm_hash64(lengths, lengths_bytes, 0)
    return <uint32_t>dsm_hash64(pickled, pickled_bytes, seed) | 1


cdef bint pickle_holds(const unsigned char *text, uint64_t length) noexcept:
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
    numpy = sys.modules.get("numpy")
    return view.readonly and numpy is not None and isinstance(<object>view.obj, numpy.ndarray)


@cython.internal
cdef class Writable:
    """Presents read-only bytes as writable to a pickler, which only reads them."""

    cdef object raw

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
        constructor = partial(type(array), keep_mask=False, fill_value=array._fill_value)
        return constructor, (array.data, array.mask)
    if type(array) is not numpy.ndarray:
        return numpy.ndarray.view, (numpy.asarray(array), type(array))
    if (array.flags.c_contiguous or array.flags.f_contiguous) and dtype.num < NUMPY_VOID:
        return writable(array.__reduce_ex__(5))
    again = numpy.zeros(1).__reduce_ex__(5)[0]
    order = "F" if array.flags.f_contiguous else "C"
    laid = array.ravel(order).view("u1")
    return writable((again, (pickle.PickleBuffer(laid), dtype, array.shape, order)))


def reducers():
    """Return the dispatch table for values that are stored in a region."""
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return {**container_reducers(True), **copyreg.dispatch_table}
    masked = getattr(sys.modules.get("numpy.ma"), "MaskedArray", numpy.ndarray)
    kinds = numpy.ndarray, numpy.recarray, numpy.matrix, numpy.memmap, masked
    arrays = dict.fromkeys(kinds, reduce_array)
    return {**arrays, **container_reducers(True), **copyreg.dispatch_table}


cdef inline bint has(bytes pickled, bytes part) noexcept:
    return memmem(<char *>pickled, len(pickled), <char *>part, len(part)) != NULL


cpdef bint needs_reducers(bytes pickled, bint large=False):
    """Return whether a plain pickle must be redone with the reducers.

    That is so for Arrow and SciPy containers, big-endian arrays and, if `large`, all arrays.
    """
    if has(pickled, b"pyarrow") or has(pickled, b"scipy.sparse"):
        return True
    return (has(pickled, b"reconstruct") and "numpy" in sys.modules
            and (large or has(pickled, b"\x8c\x01>")))


cpdef bint plain_pickle_may_copy() except -1:
    """Return whether a library is imported whose own pickles copy complete containers."""
    modules = sys.modules
    return "torch" in modules or "polars" in modules


cdef bytes pickled_with(object value, list buffers, dict table):
    global pickled_by_name
    keep = buffers.append
    if pickled_by_name is None:
        if table is None:
            pickled = pickle.dumps(value, 5, buffer_callback=keep)
        else:
            file = io.BytesIO()
            pickler = pickle.Pickler(file, 5, buffer_callback=keep)
            pickler.dispatch_table = table
            pickler.dump(value)
            pickled = file.getvalue()
        if b"main__" not in pickled:
            return pickled
        # Nodes must learn the script's classes. From now on, every value is searched for them.
        pickled_by_name = resolve("pickle_with_main")
        buffers.clear()
    return pickled_by_name(value, keep, table)


cdef bytes pickled_object(object value, list buffers):
    if not (str(type(value).__module__).startswith(("pandas", "numpy."))
            or plain_pickle_may_copy()):
        pickled = pickled_with(value, buffers, None)
        if not (needs_reducers(pickled, len(pickled) >= COPIED_BYTES_MAX)
                or any([is_read_only(buffer) for buffer in buffers])):
            return pickled
        pickled = None
        buffers.clear()
    return pickled_with(value, buffers, reducers())


cdef list pickled_parts(object value):
    buffers = []
    pickled = pickled_object(value, buffers)
    if not buffers:
        return [pickled]
    raws = [buffer.raw() for buffer in buffers]
    lengths = struct.pack(f"<{len(raws) + 1}q", len(pickled), *(raw.nbytes for raw in raws))
    head = struct.pack("<2I", len(raws), pickle_check(lengths, len(lengths), pickled, len(pickled)))
    head += lengths
    parts = [head, pickled, bytes(-(len(head) + len(pickled)) % ALIGNMENT)]
    for raw in raws:
        parts += [raw, bytes(-raw.nbytes % ALIGNMENT)]
    return parts


cdef object unpickled(object data, object buffers):
    try:
        return pickle.loads(data, buffers=buffers)
    except AttributeError as error:
        if b"__main__" in bytes(data):
            error.add_note(
                "the value's class is defined in the main script of the program that stored it; "
                "move the class to a module that nodes and other programs can import")
        raise


cdef object unpickled_in_place(object buffer):
    view = memoryview(buffer)
    count, _check, pickled = struct.unpack_from("<2Iq", view)
    lengths = struct.unpack_from(f"<{count}q", view, 16)
    start = 16 + 8 * count
    at = start + pickled + -(start + pickled) % ALIGNMENT
    buffers = []
    for length in lengths:
        buffers.append(view[at:at + length])
        at += length + -length % ALIGNMENT
    return unpickled(view[start:start + pickled], buffers)
