# Columns: the keys or values of a batch as the core takes them (csrc/hashtable/request.h).
#
# Strings are copied, so the call needs no Python object while it runs without the GIL. An array of
# numbers is used in place.

cdef extern from "Python.h":
    Py_ssize_t PySequence_Fast_GET_SIZE(object items)
    PyObject **PySequence_Fast_ITEMS(object items)
    bint is_int "PyLong_Check"(PyObject *item)
    bint is_float "PyFloat_Check"(PyObject *item)
    bint is_str "PyUnicode_Check"(PyObject *item)
    bint is_ascii "PyUnicode_IS_COMPACT_ASCII"(PyObject *item)
    bint is_bytes "PyBytes_Check"(PyObject *item)
    void *ascii_data "PyUnicode_DATA"(PyObject *item)
    Py_ssize_t ascii_length "PyUnicode_GET_LENGTH"(PyObject *item)
    char *bytes_data "PyBytes_AS_STRING"(PyObject *item)
    Py_ssize_t bytes_length "PyBytes_GET_SIZE"(PyObject *item)
    double read_float "PyFloat_AS_DOUBLE"(PyObject *item)
    long long read_int "PyLong_AsLongLongAndOverflow"(PyObject *item, int *overflow)
    object PyUnicode_AsEncodedString(object text, const char *encoding, const char *errors)
    object PyUnicode_DecodeUTF8(const char *text, Py_ssize_t length, const char *errors)
    void prefetch "__builtin_prefetch"(const void *address)

cdef enum Type:  # the order of TYPE_NAMES
    INT64, UINT64, FLOAT64, STR, BYTES

cdef tuple TYPE_NAMES = ("int64", "uint64", "float64", "str", "bytes")

cdef enum:
    INLINE_WORDS = 32
    INLINE_BYTES = 512

cdef struct Column:
    Type kind
    bint is_key
    uint64_t count, word_capacity, string_capacity
    uint64_t *words  # for strings, `count` + 1 offsets
    uint8_t *strings
    Py_buffer view  # of the array that has the words, if `view.obj` is set
    uint64_t inline_words[INLINE_WORDS]
    uint8_t inline_strings[INLINE_BYTES]


cdef inline void open_column(Column *column, Type kind, bint is_key) noexcept:
    column.kind, column.is_key, column.count = kind, is_key, 0
    column.words, column.word_capacity = column.inline_words, INLINE_WORDS
    column.strings, column.string_capacity = column.inline_strings, INLINE_BYTES
    column.words[0] = 0
    column.view.buf = NULL


cdef inline void close_column(Column *column) noexcept:
    if column.view.buf != NULL:
        PyBuffer_Release(&column.view)
    if column.word_capacity > INLINE_WORDS:
        free(column.words)
    if column.string_capacity > INLINE_BYTES:
        free(column.strings)


cdef void *enlarge(void *old, const void *inline, uint64_t used, uint64_t size) except NULL:
    cdef void *larger = realloc(NULL if old == inline else old, size)
    if larger == NULL:
        raise MemoryError()
    if old == inline:
        memcpy(larger, inline, used)
    return larger


cdef int reserve_words(Column *column, uint64_t count) except -1:
    cdef uint64_t capacity = max(column.count + count + 2, 2 * column.word_capacity)
    if column.count + count + 2 > column.word_capacity:
        column.words = <uint64_t *>enlarge(
            column.words, column.inline_words, 8 * INLINE_WORDS, 8 * capacity)
        column.word_capacity = capacity
    return 0


cdef int reserve_string(Column *column, uint64_t length) except -1:
    cdef uint64_t used = column.words[column.count]
    cdef uint64_t capacity = max(used + length, 2 * column.string_capacity)
    if length > DSM_HT_KEY_BYTES_MAX:
        raise KeyTooLongError(f"cannot use a key of {length:,} bytes in a HashTable: the limit is "
                              "1 GiB; use a digest of it. Nothing was changed")
    if used + length > column.string_capacity:
        column.strings = <uint8_t *>enlarge(column.strings, column.inline_strings, used, capacity)
        column.string_capacity = capacity
    return reserve_words(column, 1)


cdef inline int append_string(Column *column, const void *text, uint64_t length) except -1:
    cdef uint64_t used = column.words[column.count]
    if (used + length > column.string_capacity or column.count + 2 > column.word_capacity
            or length > DSM_HT_KEY_BYTES_MAX):
        reserve_string(column, length)
    memcpy(column.strings + used, text, length)
    column.count += 1
    column.words[column.count] = used + length
    return 0


cdef int append_other_string(Column *column, object item) except -1:
    if column.kind == STR and is_str(<PyObject *>item):
        # A lone surrogate, as in the name of a file that is not UTF-8, remains a distinct key.
        item = PyUnicode_AsEncodedString(item, "utf-8", "surrogatepass")
    elif column.kind == BYTES and isinstance(item, (bytearray, memoryview)):
        item = bytes(item)
    else:
        raise refuse_item(item, TYPE_NAMES[<int>column.kind], True)
    return append_string(column, bytes_data(<PyObject *>item), bytes_length(<PyObject *>item))


cdef inline uint64_t bits_of(double number) noexcept:
    cdef uint64_t bits
    memcpy(&bits, &number, 8)
    return bits


cdef int encode_other_number(object item, Type kind, bint is_key, uint64_t *out) except -1:
    cdef const char *name = Py_TYPE(item).tp_name
    if strncmp(name, b"numpy.int", 9) == 0 or strncmp(name, b"numpy.uint", 10) == 0:
        item = int(item)
        return encode_number(<PyObject *>item, kind, is_key, out)
    if strcmp(name, b"numpy.float32") == 0:
        item = float(item)
        return encode_number(<PyObject *>item, kind, is_key, out)
    if not (kind == UINT64 and type(item) is int and 0 <= item < 1 << 64):
        item = convert_number(item, TYPE_NAMES[<int>kind], is_key)
    if kind == FLOAT64:
        out[0] = bits_of(item)
    else:
        out[0] = <uint64_t>item if kind == UINT64 else <uint64_t><int64_t>item
    return 0


cdef inline int encode_number(PyObject *item, Type kind, bint is_key, uint64_t *out) except -1:
    cdef int overflow = 0
    cdef int64_t number
    cdef double real
    if is_int(item):
        number = read_int(item, &overflow)
        if not overflow and (kind == INT64 or (kind == UINT64 and number >= 0)):
            out[0] = <uint64_t>number
            return 0
        if not overflow and kind == FLOAT64 and -(<int64_t>1 << 53) <= number <= <int64_t>1 << 53:
            out[0] = bits_of(<double>number)
            return 0
    elif is_float(item):
        real = read_float(item)
        if kind == FLOAT64:
            out[0] = bits_of(real)
            return 0
        if (0 if kind == UINT64 else -9e18) <= real <= 9e18 and <double><int64_t>real == real:
            out[0] = <uint64_t><int64_t>real
            return 0
    return encode_other_number(as_owned(item), kind, is_key, out)


cdef inline object as_owned(PyObject *item):
    # A conversion runs Python code, during which another thread may remove the item from its list.
    return <object>item


cdef inline int append_item(Column *column, PyObject *item) except -1:
    if column.kind == STR and is_str(item) and is_ascii(item):
        return append_string(column, ascii_data(item), ascii_length(item))
    if column.kind == BYTES and is_bytes(item):
        return append_string(column, bytes_data(item), bytes_length(item))
    if column.kind >= STR:
        return append_other_string(column, as_owned(item))
    if column.count == column.word_capacity:
        reserve_words(column, 1)
    encode_number(item, column.kind, column.is_key, &column.words[column.count])
    column.count += 1
    return 0


cdef inline int read_sequence(Column *column, object items) except -1:
    cdef Py_ssize_t index = 0
    with cython.critical_section(items):
        if PySequence_Fast_GET_SIZE(items) >= INLINE_WORDS:
            reserve_words(column, PySequence_Fast_GET_SIZE(items))
        while index < PySequence_Fast_GET_SIZE(items):
            if index + 16 < PySequence_Fast_GET_SIZE(items):
                prefetch(<char *>PySequence_Fast_ITEMS(items)[index + 16] + 8)
                prefetch(<char *>PySequence_Fast_ITEMS(items)[index + 16] + 56)
            append_item(column, PySequence_Fast_ITEMS(items)[index])
            index += 1
    return 0


cdef bint borrow_array(Column *column, object array) except -1:
    # Returns False unless the object is a plain numpy array with exactly the column's layout.
    cdef Py_buffer *view = &column.view
    if column.kind >= STR or strcmp(Py_TYPE(array).tp_name, b"numpy.ndarray") != 0:
        return False
    dtype = find_in_numpy(TYPE_NAMES[<int>column.kind])
    if array.dtype is not dtype and array.dtype != dtype:
        return False
    PyObject_GetBuffer(array, view, PyBUF_STRIDES)
    if view.ndim != 1 or (view.strides[0] != 8 and view.len > 8) or <size_t>view.buf % 8:
        PyBuffer_Release(view)
        view.buf = NULL
        return False
    column.words, column.count = <uint64_t *>view.buf, view.shape[0]
    return True


# By name. numpy is imported at first use, and threads may race for that.
cdef dict numpy_objects = {}


cdef object find_in_numpy(str name):
    # Returns the function `empty`, or a dtype.
    found = numpy_objects.get(name)
    if found is None:
        import numpy

        found = numpy_objects[name] = numpy.empty if name == "empty" else numpy.dtype(name)
    return found


cdef int read_other_batch(Column *column, object batch) except -1:
    if borrow_array(column, batch):
        return 0
    batch = prepare_batch(batch, TYPE_NAMES[<int>column.kind], column.is_key)
    if type(batch) is list:
        return read_sequence(column, batch)
    if is_arrow(batch):
        return read_arrow(column, batch)
    if not borrow_array(column, batch):
        for item in batch:
            append_item(column, <PyObject *>item)
    return 0


cdef inline int read_batch(Column *column, object batch) except -1:
    if type(batch) is list or type(batch) is tuple:
        return read_sequence(column, batch)
    return read_other_batch(column, batch)


cdef object decode_number(Type kind, uint64_t bits):
    cdef double number
    if kind == FLOAT64:
        memcpy(&number, &bits, 8)
        return number
    return <object>bits if kind == UINT64 else <object><int64_t>bits


cdef inline object decode_key(Type kind, const uint64_t *word, const uint8_t *strings):
    if kind < STR:
        return decode_number(kind, word[0])
    if kind == BYTES:
        return PyBytes_FromStringAndSize(<const char *>strings + word[0], word[1] - word[0])
    return PyUnicode_DecodeUTF8(<const char *>strings + word[0], word[1] - word[0], "surrogatepass")
