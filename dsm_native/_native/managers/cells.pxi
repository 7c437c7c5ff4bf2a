# Cells: the entries of entries.pyx as bytes, so that one stored object can hold many of them.
#
# A cell is a tag, followed by nothing, by eight bytes, or by a 32-bit length and that many bytes.
# Cells never outlive their manager, so the tags are no part of the segment format.
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.unicode cimport PyUnicode_DecodeUTF8
from dsm_native._native.core cimport int64_t, uint32_t
from dsm_native._native.values.codec cimport (
    PyUnicode_DATA, PyUnicode_GET_LENGTH, PyUnicode_IS_COMPACT_ASCII,
)
from libc.string cimport memcpy

cdef enum:
    CELL_ABSENT
    CELL_NONE
    CELL_FALSE
    CELL_TRUE
    CELL_INT  # the first tag with eight bytes
    CELL_FLOAT
    CELL_REFERENCE  # the number of a large entry: an object, or a slot of a shelf
    CELL_GAP  # see runs.pxi
    CELL_TEXT  # the first tag with a length
    CELL_BYTES
    CELL_PICKLE


cdef inline size_t measure_cell(const char *cell) noexcept:
    cdef uint32_t length
    if cell[0] < CELL_TEXT:
        return 1 if cell[0] < CELL_INT else 9
    memcpy(&length, cell + 1, 4)
    return 5 + <size_t>length


cdef inline int64_t read_word(const char *cell) noexcept:
    cdef int64_t word
    memcpy(&word, cell + 1, 8)
    return word


cdef inline object decode_cell(const char *cell):
    cdef double real
    cdef char tag = cell[0]
    if tag == CELL_INT or tag == CELL_REFERENCE:
        return read_word(cell)
    if tag == CELL_FLOAT:
        memcpy(&real, cell + 1, 8)
        return real
    if tag == CELL_TEXT:
        return PyUnicode_DecodeUTF8(cell + 5, measure_cell(cell) - 5, "surrogatepass")
    if tag < CELL_INT:
        return None if tag == CELL_NONE else <object>(tag == CELL_TRUE)
    data = PyBytes_FromStringAndSize(cell + 5, measure_cell(cell) - 5)
    return data if tag == CELL_BYTES else stored_names.loads(data)


@cython.final
@cython.internal
cdef class CellWriter:
    """A growing buffer."""

    cdef char *start
    cdef size_t size, capacity

    def __dealloc__(self):
        PyMem_Free(self.start)

    cdef int reserve(self, size_t capacity) except -1:
        cdef char *start = <char *>PyMem_Realloc(self.start, capacity)
        if start == NULL:
            raise MemoryError
        self.start, self.capacity = start, capacity
        return 0

    cdef inline char *extend(self, size_t size) except NULL:
        if self.size + size >= self.capacity:
            self.reserve(2 * self.size + size + 256)
        self.size += size
        return self.start + self.size - size

    cdef inline int add_word(self, char tag, const void *word) except -1:
        cdef char *cell = self.extend(9)
        cell[0] = tag
        memcpy(cell + 1, word, 8)
        return 0

    cdef int add_bytes(self, char tag, const void *data, size_t size) except -1:
        cdef uint32_t length = <uint32_t>size
        if length != size:
            raise OverflowError("cannot store a key or an int of 4 GiB in a managed object")
        cdef char *cell = self.extend(5 + size)
        cell[0] = tag
        memcpy(cell + 1, &length, 4)
        memcpy(cell + 5, data, size)
        return 0

    cdef int add(self, object entry) except -1:
        cdef int overflow = 0
        cdef int64_t word
        cdef double real
        if type(entry) is int:
            word = PyLong_AsLongLongAndOverflow(entry, &overflow)
            if not overflow:
                return self.add_word(CELL_REFERENCE if word >> 62 == 1 else CELL_INT, &word)
        elif type(entry) is float:
            real = PyFloat_AS_DOUBLE(entry)
            return self.add_word(CELL_FLOAT, &real)
        elif type(entry) is bytes:
            return self.add_bytes(CELL_BYTES, PyBytes_AS_STRING(entry), len(<bytes>entry))
        elif type(entry) is str:
            if PyUnicode_IS_COMPACT_ASCII(entry):
                return self.add_bytes(CELL_TEXT, PyUnicode_DATA(entry), PyUnicode_GET_LENGTH(entry))
            data = (<str>entry).encode("utf-8", "surrogatepass")
            return self.add_bytes(CELL_TEXT, PyBytes_AS_STRING(data), len(data))
        elif entry is None or type(entry) is bool:
            self.extend(1)[0] = CELL_NONE if entry is None else CELL_FALSE + (entry is True)
            return 0
        data = pickle.dumps(entry, 4)  # with this protocol, the copy of an array is writable
        return self.add_bytes(CELL_PICKLE, PyBytes_AS_STRING(data), len(data))
