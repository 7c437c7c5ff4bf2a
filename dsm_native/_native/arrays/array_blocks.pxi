# The context managers of `Array.writing` and `Array.reading`. array.pyx includes this file.
#
# A block locks its tiles on entry and always releases them on exit. Both steps are compiled, so an
# exception from a signal handler cannot split them.
from cpython.number cimport PyNumber_AsSsize_t
from cpython.sequence cimport PySequence_GetItem


cdef extern from *:
    """
    /* The start of an ndarray. It is part of numpy's ABI, and equal in versions 1 and 2. */
    typedef struct {
      PyObject_HEAD
      char *data;
      int ndim;
      Py_ssize_t *shape, *strides;
      PyObject *base, *dtype;
      int flags;
    } dsm__ndarray;
    #define DSM__WRITEABLE 0x0400
    """
    ctypedef struct ndarray "dsm__ndarray":
        char *data
        int ndim
        Py_ssize_t *shape
        Py_ssize_t *strides
        int flags
    enum:
        WRITEABLE "DSM__WRITEABLE"


cdef struct Extent:
    uint64_t low, high  # the half-open range of bytes
    uint64_t start      # the offset of the view's first element


cdef tuple integer_types = None


cdef int check_index_part(object part) except -1:
    global integer_types
    if integer_types is None:
        import numpy as np

        integer_types = np.integer, int
    if isinstance(part, bool) or not isinstance(part, integer_types):
        raise UsageError(
            "an index must consist of slices, ints, None and Ellipsis, because only "
            f"these give views; got {part!r}")
    return 0


cpdef tuple keeping_axes(object index):
    """Return the index as a tuple that always gives a view. Fancy indexing raises UsageError."""
    if type(index) is int or type(index) is slice:
        return index, Ellipsis
    cdef tuple parts = tuple(index) if isinstance(index, tuple) else (index,)
    cdef bint has_ellipsis = False
    for part in parts:
        if part is Ellipsis:
            has_ellipsis = True
        elif not (type(part) is int or type(part) is slice or part is None):
            check_index_part(part)
    return parts if has_ellipsis else parts + (Ellipsis,)


cdef inline object select_view(object elements, object index):
    # `index` is an int, or a result of `keeping_axes`.
    if type(index) is not int:
        return elements[index]
    if (<ndarray *><void *>elements).ndim < 2:
        return elements[index, ...]
    return PySequence_GetItem(elements, PyNumber_AsSsize_t(index, IndexError))


cdef Extent measure(ArrayMap mapping, object view) noexcept:
    # `view` is an ndarray that was indexed from the mapping's elements.
    cdef const ndarray *fields = <const ndarray *><void *>view
    cdef uint64_t start = <uint64_t>(fields.data - <char *>dsm_array_data(&mapping.array, 0))
    cdef Extent extent = Extent(start, start + mapping.array.geometry.item_bytes, start)
    cdef Py_ssize_t reach
    cdef int axis
    for axis in range(fields.ndim):
        if fields.shape[axis] == 0:
            return Extent(0, 0, 0)
        reach = (fields.shape[axis] - 1) * fields.strides[axis]
        if reach < 0:
            extent.low -= <uint64_t>-reach
        else:
            extent.high += <uint64_t>reach
    return extent


cdef inline void forbid_writes(object view) noexcept:
    (<ndarray *><void *>view).flags &= ~WRITEABLE


def locate(ArrayMap mapping not None, elements, tuple index):
    """Index the mapping's elements with a result of `keeping_axes`.

    Returns:
        The view, its half-open range of bytes, and the offset of its first element.
    """
    view = elements[index]
    cdef Extent extent = measure(mapping, view)
    return view, extent.low, extent.high, extent.start


@cython.freelist(8)
cdef class BlockManager:
    """The context manager of an array block. It locks tiles on entry and releases them on exit."""

    cdef ArrayCore array
    cdef object index
    cdef object timeout
    cdef ArrayBlock block
    cdef object view

    def __cinit__(self, ArrayCore array not None, index, timeout):
        self.array = array
        self.index = index if type(index) is int else keeping_axes(index)
        self.timeout = timeout

    @cython.final
    cdef object enter(self, bint writes):
        cdef ArrayMap mapping
        cdef Extent extent
        cdef ArrayBlock block = None
        if self.block is not None:
            raise UsageError(
                "a block can be used in only one `with` statement; call the method again for "
                "a new block")
        while block is None:
            opened = self.array.opened
            if opened is None or not (<ArrayMap?>opened[0]).is_current():
                opened = self.array._build()
            mapping, elements = opened
            view = select_view(elements, self.index)
            extent = measure(mapping, view)
            block = mapping.open_block(extent.low, extent.high, writes, self.timeout, False, False)
        if not writes:
            forbid_writes(view)
        self.block, self.view = block, view
        return view

    @cython.final
    cdef ArrayBlock leave(self):
        if self.block is None:
            raise UsageError("cannot leave the block: it was not entered; use it in a `with`")
        # A view that outlives the block becomes read-only. Further changes need another block.
        forbid_writes(self.view)
        return self.block


cdef class Writing(BlockManager):
    """A write block. See `Array.writing`."""

    def __enter__(self):
        return self.enter(True)

    def __exit__(self, kind, error=None, traceback=None, /):
        cdef ArrayBlock block = self.leave()
        if kind is None or not block.map.array.geometry.undo:
            block.publish()
        else:
            block.restore()


cdef class Reading(BlockManager):
    """A read block. See `Array.reading`."""

    def __enter__(self):
        return self.enter(False)

    def __exit__(self, kind=None, error=None, traceback=None, /):
        self.leave().cancel()
