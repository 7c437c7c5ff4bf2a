# Part of frozen.pyx: the decoded keys of the small key tables that a process reads most often.
#
# A shape never changes, and a reader holds its own reference to it. Threads thus need no lock
# beyond that of the list of slots. A shape has no reference to its image.

cdef enum:
    SHAPE_SLOT_BITS = 6
    SHAPE_SLOTS = 64
    CACHED_KEYS_MAX = 64
    MISSES_PER_SHAPE = 16  # so that tables which are read once cost little


@cython.final
@cython.internal
@cython.no_gc
cdef class Shape:
    cdef uint64_t offset
    cdef tuple keys
    cdef dict template  # the index of each key. Copying it is faster than inserting the keys.


@cython.final
@cython.internal
@cython.no_gc
cdef class ShapeCache:
    cdef list slots
    cdef uint64_t misses[SHAPE_SLOTS]

    def __cinit__(self):
        self.slots = [None] * SHAPE_SLOTS


cdef inline uint64_t choose_slot(const Row *table) noexcept:
    return table.offset * <uint64_t>0x9E3779B97F4A7C15ULL >> 64 - SHAPE_SLOT_BITS


cdef inline PyObject *peek_template(Image image, const Row *table) noexcept:
    # Returns a borrowed reference or NULL, and caches nothing. The caller must hold the GIL.
    cdef PyObject *shape = PyList_GET_ITEM(image.shapes.slots, choose_slot(table))
    if shape == <PyObject *>None or (<Shape>shape).offset != table.offset:
        return NULL
    return <PyObject *>(<Shape>shape).template


cdef inline Shape find_shape(Image image, const Row *table):
    # Returns None unless the keys are cached.
    if not 0 < table.count <= CACHED_KEYS_MAX:
        return None
    cdef uint64_t slot = choose_slot(table)
    cdef Shape shape = <Shape>list_item(<PyObject *>image.shapes.slots, slot)
    if shape is not None and shape.offset == table.offset:
        return shape
    if increment(&image.shapes.misses[slot]) % MISSES_PER_SHAPE != 2:
        return None
    return add_shape(image, table, slot)


cdef Shape add_shape(Image image, const Row *table, uint64_t slot):
    cdef uint64_t word, length
    cdef list keys = []
    for index in range(table.count):
        word = row_word(image, table, index)
        if word & TAG_MASK != TEXT:
            return None
        read_string(image, word, &length)
        if length > SHORT_STRING_BYTES:
            return None
        keys.append(read_text(image, word))
    cdef Shape shape = Shape.__new__(Shape)
    shape.offset, shape.keys = table.offset, tuple(keys)
    shape.template = dict(zip(keys, range(len(keys))))
    Py_INCREF(shape)
    PyList_SetItem(image.shapes.slots, slot, shape)  # takes the list's lock, unlike an assignment
    return shape
