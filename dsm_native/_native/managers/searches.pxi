# Searches the leaves of a list. Only the items that comparisons.pxi cannot rule out are decoded.
from cpython.object cimport Py_EQ, PyObject_RichCompareBool


@cython.final
cdef class Search:
    """One thread's search for a value."""

    cdef RegionReader region
    cdef object value
    cdef Comparer comparer
    cdef Resolver resolver
    cdef bint is_word
    cdef int64_t word  # the value, if it is an int of 64 bits
    cdef bytes equal_cell  # the latest cell that was SIMILAR and proved equal

    def __cinit__(self, RegionReader region not None, value):
        self.region, self.value, self.comparer, self.equal_cell = region, value, Comparer(), b""
        self.resolver = Resolver.__new__(Resolver)
        self.is_word = type(value) is int and value.bit_length() < 64
        self.word = value if self.is_word else 0

    cdef bint is_equal(self, const char *cell, const Preview *preview) except -1:
        if cell[0] == CELL_REFERENCE and is_shelved(read_word(cell)):
            cell = self.resolver.find_cell(self.region, read_word(cell))
        cdef Py_ssize_t size = measure_cell(cell)
        cdef int verdict = UNKNOWN
        cdef double real
        if cell[0] == CELL_INT and self.is_word:
            return read_word(cell) == self.word
        if cell[0] == CELL_FLOAT and type(self.value) is float:
            memcpy(&real, cell + 1, 8)
            return real == PyFloat_AS_DOUBLE(self.value)
        if cell[0] == CELL_TEXT or cell[0] == CELL_BYTES:
            if size == len(self.equal_cell) and not memcmp(cell, <char *>self.equal_cell, size):
                return True
            verdict = self.comparer.compare_entry(cell + 5, size - 5, size - 5,
                                                  cell[0] == CELL_TEXT, self.value)
        elif cell[0] == CELL_REFERENCE and preview.size:
            verdict = self.comparer.compare_entry(preview.data, PREVIEW_BYTES, preview.size,
                                                  preview.is_text, self.value)
        if verdict == DIFFERENT:
            return False
        entry = decode_cell(cell)
        if cell[0] == CELL_REFERENCE:
            entry = self.resolver.load(self.region, entry)
        if not PyObject_RichCompareBool(decode_entry(entry), self.value, Py_EQ):
            return False
        if verdict == SIMILAR:
            self.equal_cell = cell[:size]
        return True

    def scan(self, list leaves not None, list numbers not None, Py_ssize_t start, Py_ssize_t stop,
             bint counts):
        """Return the position of the first equal item or -1, or the number of them if `counts`.

        Raises MissingPartError if a large item has been deleted.
        """
        cdef CellWriter index = index_cells(leaves, numbers)
        cdef const char **cells = <const char **>index.start
        cdef Preview previews[BATCH]
        cdef Py_ssize_t at, length, found = 0
        start, stop = max(start, 0), min(stop, <Py_ssize_t>(index.size // sizeof(char *)))
        while start < stop:
            length = min(stop - start, <Py_ssize_t>BATCH)
            read_previews(self.region, cells + start, length, previews)
            for at in range(length):
                if self.is_equal(cells[start + at], previews + at):
                    if not counts:
                        return start + at
                    found += 1
            start += length
        return found if counts else -1
