# Records: dicts, lists and tuples of built-in values, encoded without the pickle module.
#
# A record is a valid pickle, so `pickle.loads` reads it too. Its header says protocol 4, which
# distinguishes it from the protocol 5 pickles of pickles.pyx. It uses only the opcodes below.
#
# A value is left to pickle if it contains any other type (subclasses included), an int beyond 64
# bits or a lone surrogate, or if it needs more than RECORD_BYTES_MAX. So is a value that contains
# one container twice, because pickle preserves sharing and cycles.
#
# The writer holds borrowed references, which is safe because it runs no Python code. The reader
# checks every length, and never imports or calls anything that the bytes name.
from cpython.ref cimport PyObject
from dsm_native._native.core cimport int64_t, uint32_t, uint64_t
from libc.stdint cimport int32_t
from libc.string cimport memcmp, memcpy

from dsm_native.exceptions import CorruptError, NestingTooDeepError


cdef extern from "Python.h":
    bint PyUnicode_CheckExact(PyObject *value)
    bint PyLong_CheckExact(PyObject *value)
    bint PyFloat_CheckExact(PyObject *value)
    bint PyBytes_CheckExact(PyObject *value)
    bint PyDict_CheckExact(PyObject *value)
    bint PyList_CheckExact(PyObject *value)
    bint PyTuple_CheckExact(PyObject *value)
    bint PyUnicode_IS_COMPACT_ASCII(PyObject *text)
    Py_ssize_t PyUnicode_GET_LENGTH(PyObject *text)
    void *PyUnicode_DATA(PyObject *text)
    const char *PyUnicode_AsUTF8AndSize(PyObject *text, Py_ssize_t *length)
    long long PyLong_AsLongLongAndOverflow(PyObject *number, int *overflow)
    double PyFloat_AS_DOUBLE(PyObject *number)
    char *PyBytes_AS_STRING(PyObject *data)
    bint PyDict_Next(PyObject *mapping, Py_ssize_t *at, PyObject **key, PyObject **value)
    PyObject **PySequence_Fast_ITEMS(PyObject *sequence)
    Py_ssize_t Py_SIZE(PyObject *value)
    Py_ssize_t Py_REFCNT(PyObject *value)
    void PyErr_Clear()
    PyObject *Py_None
    PyObject *Py_True
    PyObject *Py_False
    # These return a new reference, or NULL with an exception set.
    PyObject *Py_NewRef(PyObject *value)
    PyObject *PyUnicode_New(Py_ssize_t length, Py_UCS4 largest)
    PyObject *PyUnicode_DecodeUTF8(const char *text, Py_ssize_t length, const char *errors)
    PyObject *PyBytes_FromStringAndSize(const char *data, Py_ssize_t length)
    PyObject *PyLong_FromLongLong(long long number)
    PyObject *PyFloat_FromDouble(double number)
    PyObject *PyDict_New()
    PyObject *PyList_New(Py_ssize_t count)
    PyObject *PyTuple_New(Py_ssize_t count)
    int PyDict_SetItem(PyObject *mapping, PyObject *key, PyObject *value)
    void Py_DECREF(PyObject *value)
    void Py_XDECREF(PyObject *value)
    PyObject *PyErr_Occurred()
    bint PyErr_ExceptionMatches(PyObject *kind)
    PyObject *PyExc_MemoryError

cdef extern from *:
    uint64_t swap_bytes "__builtin_bswap64"(uint64_t word)

cdef enum:  # opcodes, named as in pickletools
    MARK = 0x28
    EMPTY_TUPLE = 0x29
    STOP = 0x2E
    BINBYTES = 0x42
    SHORT_BINBYTES = 0x43
    BINFLOAT = 0x47
    BININT = 0x4A
    BININT1 = 0x4B
    BININT2 = 0x4D
    NONE = 0x4E
    BINUNICODE = 0x58
    LIST = 0x6C
    TUPLE = 0x74
    SETITEMS = 0x75
    EMPTY_DICT = 0x7D
    PROTO = 0x80
    NEWTRUE = 0x88
    NEWFALSE = 0x89
    LONG1 = 0x8A
    SHORT_BINUNICODE = 0x8C

cdef enum:
    SHARED_MAX = 64  # containers with several references that the writer tracks
    FIELD_NAMES = 1024  # entries in the cache of dict keys
    FIELD_NAME_BYTES_MAX = 64

cdef enum Outcome:
    WRITTEN
    NEEDS_PICKLE
    TOO_DEEP


# ---- writing ----------------------------------------------------------------------------------

cdef struct Writer:
    unsigned char *at
    unsigned char *end
    int shared_count
    PyObject *shared[SHARED_MAX]


cdef inline Outcome write_opcode(Writer *writer, unsigned char opcode) noexcept:
    if writer.at == writer.end:
        return NEEDS_PICKLE
    writer.at[0] = opcode
    writer.at += 1
    return WRITTEN


cdef inline Outcome write_number(Writer *writer, unsigned char opcode, uint64_t word,
                                 size_t length) noexcept:
    if <size_t>(writer.end - writer.at) <= length:
        return NEEDS_PICKLE
    writer.at[0] = opcode
    memcpy(writer.at + 1, &word, length)
    writer.at += 1 + length
    return WRITTEN


cdef inline Outcome write_sized(Writer *writer, unsigned char short_opcode, unsigned char opcode,
                                const void *data, Py_ssize_t length) noexcept:
    cdef Outcome outcome
    if length < 256:
        outcome = write_number(writer, short_opcode, <uint64_t>length, 1)
    else:
        outcome = write_number(writer, opcode, <uint64_t>length, 4)
    if outcome != WRITTEN or writer.end - writer.at < length:
        return NEEDS_PICKLE
    copy_bytes(writer.at, <const unsigned char *>data, <size_t>length)
    writer.at += length
    return WRITTEN


cdef inline void copy_bytes(unsigned char *target, const unsigned char *source,
                            size_t length) noexcept:
    # Most strings are short, and two overlapping moves cost less than a call.
    if length > 16:
        memcpy(target, source, length)
    elif length >= 8:
        memcpy(target, source, 8)
        memcpy(target + length - 8, source + length - 8, 8)
    elif length >= 4:
        memcpy(target, source, 4)
        memcpy(target + length - 4, source + length - 4, 4)
    elif length:
        target[0] = source[0]
        target[length >> 1] = source[length >> 1]
        target[length - 1] = source[length - 1]


cdef inline Outcome write_text(Writer *writer, PyObject *text) noexcept:
    cdef Py_ssize_t length = PyUnicode_GET_LENGTH(text)
    cdef const void *data
    if PyUnicode_IS_COMPACT_ASCII(text):
        data = PyUnicode_DATA(text)
    elif length > RECORD_BYTES_MAX:
        return NEEDS_PICKLE
    else:
        data = PyUnicode_AsUTF8AndSize(text, &length)
        if data == NULL:
            PyErr_Clear()
            return NEEDS_PICKLE
    return write_sized(writer, SHORT_BINUNICODE, BINUNICODE, data, length)


cdef inline Outcome write_integer(Writer *writer, PyObject *value) noexcept:
    cdef int overflow = 0
    cdef int64_t number = PyLong_AsLongLongAndOverflow(value, &overflow)
    if overflow:
        return NEEDS_PICKLE
    if 0 <= number < 256:
        return write_number(writer, BININT1, <uint64_t>number, 1)
    if 0 <= number < 65536:
        return write_number(writer, BININT2, <uint64_t>number, 2)
    if number == <int32_t>number:
        return write_number(writer, BININT, <uint64_t>number, 4)
    if write_opcode(writer, LONG1) != WRITTEN:
        return NEEDS_PICKLE
    return write_number(writer, 8, <uint64_t>number, 8)


cdef inline Outcome write_value(Writer *writer, PyObject *value, int depth) noexcept:
    cdef double real
    cdef uint64_t word
    if PyUnicode_CheckExact(value):
        return write_text(writer, value)
    if PyLong_CheckExact(value):
        return write_integer(writer, value)
    if PyFloat_CheckExact(value):
        real = PyFloat_AS_DOUBLE(value)
        memcpy(&word, &real, 8)
        return write_number(writer, BINFLOAT, swap_bytes(word), 8)
    if value == Py_None:
        return write_opcode(writer, NONE)
    if value == Py_True or value == Py_False:
        return write_opcode(writer, NEWTRUE if value == Py_True else NEWFALSE)
    if PyBytes_CheckExact(value):
        return write_sized(writer, SHORT_BINBYTES, BINBYTES, PyBytes_AS_STRING(value),
                           Py_SIZE(value))
    return write_container(writer, value, depth + 1)


cdef inline bint track_container(Writer *writer, PyObject *container) noexcept:
    # False if the container was written before, or cannot be tracked.
    cdef int i
    for i in range(writer.shared_count):
        if writer.shared[i] == container:
            return False
    if writer.shared_count == SHARED_MAX:
        return False
    writer.shared[writer.shared_count] = container
    writer.shared_count += 1
    return True


cdef Outcome write_container(Writer *writer, PyObject *container, int depth) noexcept:
    cdef Outcome outcome
    cdef Py_ssize_t at = 0
    cdef PyObject *key
    cdef PyObject *item
    cdef bint is_dict = PyDict_CheckExact(container), is_tuple = PyTuple_CheckExact(container)
    if not (is_dict or is_tuple or PyList_CheckExact(container)):
        return NEEDS_PICKLE
    if depth > NESTING_MAX:
        return TOO_DEEP
    if is_tuple and Py_SIZE(container) == 0:
        return write_opcode(writer, EMPTY_TUPLE)
    # A container with one reference cannot occur again.
    if (depth == 1 or Py_REFCNT(container) > 1) and not track_container(writer, container):
        return NEEDS_PICKLE
    if is_dict:
        outcome = write_number(writer, EMPTY_DICT, MARK, 1)
        while outcome == WRITTEN and PyDict_Next(container, &at, &key, &item):
            outcome = write_value(writer, key, depth)
            if outcome == WRITTEN:
                outcome = write_value(writer, item, depth)
        return write_opcode(writer, SETITEMS) if outcome == WRITTEN else outcome
    if Py_SIZE(container) > writer.end - writer.at:
        return NEEDS_PICKLE
    outcome = write_opcode(writer, MARK)
    while outcome == WRITTEN and at < Py_SIZE(container):
        outcome = write_value(writer, PySequence_Fast_ITEMS(container)[at], depth)
        at += 1
    return write_opcode(writer, TUPLE if is_tuple else LIST) if outcome == WRITTEN else outcome


cdef Py_ssize_t encode_record(object value, unsigned char *buffer) except -1:
    cdef Writer writer
    buffer[0] = PROTO
    buffer[1] = 4
    writer.at = buffer + 2
    writer.end = buffer + RECORD_BYTES_MAX - 1
    writer.shared_count = 0
    cdef Outcome outcome = write_container(&writer, <PyObject *>value, 1)
    if outcome == TOO_DEEP:
        raise NestingTooDeepError(
            f"cannot store the {type(value).__name__}: it is nested more than {NESTING_MAX:,} "
            f"levels deep; flatten it")
    if outcome != WRITTEN:
        return 0
    writer.at[0] = STOP
    return writer.at + 1 - buffer


# ---- reading ----------------------------------------------------------------------------------
# Each function returns a new reference, or NULL for malformed bytes or a failed allocation.

cdef struct Reader:
    const unsigned char *at
    const unsigned char *end
    PyObject **top  # of the stack that holds the items of unfinished lists and tuples


# ASCII dict keys that were read before. Reusing one saves its allocation and its hash.
cdef PyObject *field_names[FIELD_NAMES]


cdef inline bint read_number(Reader *reader, size_t length, uint64_t *word) noexcept:
    word[0] = 0
    if <size_t>(reader.end - reader.at) < length:
        return False
    memcpy(word, reader.at, length)
    reader.at += length
    return True


cdef inline uint64_t word_at(const unsigned char *data) noexcept:
    cdef uint64_t word
    memcpy(&word, data, 8)
    return word


cdef inline uint64_t fold_bytes(const unsigned char *data, size_t length) noexcept:
    # The first and last bytes as one word. Up to 8 bytes, equal words mean equal bytes.
    cdef uint32_t first, last
    if length > 8:
        return word_at(data) * 31 + word_at(data + length - 8)
    if length >= 4:
        memcpy(&first, data, 4)
        memcpy(&last, data + length - 4, 4)
        return <uint64_t>last << 32 | first
    return data[0] | data[length >> 1] << 8 | data[length - 1] << 16


cdef inline bint is_ascii(const unsigned char *data, size_t length) noexcept:
    cdef uint64_t bits
    cdef size_t at = 0
    if length <= 8:
        bits = fold_bytes(data, length)
    else:
        bits = word_at(data + length - 8)
        while at + 8 < length:
            bits |= word_at(data + at)
            at += 8
    return bits & <uint64_t>0x8080808080808080ULL == 0


cdef inline PyObject *create_text(const unsigned char *data, size_t length) noexcept:
    cdef PyObject *text
    if length < 2 or not is_ascii(data, length):
        return PyUnicode_DecodeUTF8(<const char *>data, <Py_ssize_t>length, NULL)
    text = PyUnicode_New(<Py_ssize_t>length, 127)
    if text != NULL:
        copy_bytes(<unsigned char *>PyUnicode_DATA(text), data, length)
    return text


cdef inline PyObject *read_dict_key(Reader *reader, int depth) noexcept:
    cdef const unsigned char *data = reader.at + 2
    cdef size_t length
    cdef uint64_t folded
    cdef PyObject **entry
    cdef PyObject *name
    if reader.end - reader.at < 2 or reader.at[0] != SHORT_BINUNICODE:
        return read_value(reader, depth)
    length = reader.at[1]
    if length == 0 or length > FIELD_NAME_BYTES_MAX or length > <size_t>(reader.end - data):
        return read_value(reader, depth)
    reader.at = data + length
    folded = fold_bytes(data, length)
    entry = &field_names[((folded + length) * <uint64_t>0x9E3779B97F4A7C15ULL >> 54) % FIELD_NAMES]
    name = entry[0]
    if name != NULL and <size_t>PyUnicode_GET_LENGTH(name) == length:
        if (fold_bytes(<const unsigned char *>PyUnicode_DATA(name), length) == folded
                if length <= 8 else memcmp(PyUnicode_DATA(name), data, length) == 0):
            return Py_NewRef(name)
    name = create_text(data, length)
    if name != NULL and PyUnicode_IS_COMPACT_ASCII(name):
        Py_XDECREF(entry[0])
        entry[0] = Py_NewRef(name)
    return name


cdef PyObject *read_dict(Reader *reader, int depth) noexcept:
    cdef PyObject *key
    cdef PyObject *item
    cdef PyObject *mapping
    cdef bint failed = False
    if depth > NESTING_MAX or reader.at == reader.end or reader.at[0] != MARK:
        return NULL
    reader.at += 1
    mapping = PyDict_New()
    while mapping != NULL and not failed and reader.at < reader.end:
        if reader.at[0] == SETITEMS:
            reader.at += 1
            return mapping
        key = read_dict_key(reader, depth)
        item = read_value(reader, depth) if key != NULL else NULL
        failed = item == NULL or PyDict_SetItem(mapping, key, item) != 0
        Py_XDECREF(key)
        Py_XDECREF(item)
    Py_XDECREF(mapping)
    return NULL


cdef PyObject *read_sequence(Reader *reader, int depth) noexcept:
    cdef PyObject **first = reader.top
    cdef PyObject *item
    cdef PyObject *sequence = NULL
    cdef Py_ssize_t count, i
    while depth <= NESTING_MAX and reader.at < reader.end:
        if reader.at[0] == LIST or reader.at[0] == TUPLE:
            count = reader.top - first
            sequence = PyList_New(count) if reader.at[0] == LIST else PyTuple_New(count)
            reader.at += 1
            if sequence != NULL:
                for i in range(count):
                    PySequence_Fast_ITEMS(sequence)[i] = first[i]
                reader.top = first
            break
        item = read_value(reader, depth)
        if item == NULL:
            break
        reader.top[0] = item
        reader.top += 1
    while reader.top > first:
        reader.top -= 1
        Py_DECREF(reader.top[0])
    return sequence


cdef inline PyObject *read_sized(Reader *reader, bint is_text, uint64_t length) noexcept:
    cdef const unsigned char *data = reader.at
    if length > <uint64_t>(reader.end - data):
        return NULL
    reader.at += length
    if is_text:
        return create_text(data, length)
    return PyBytes_FromStringAndSize(<const char *>data, <Py_ssize_t>length)


cdef PyObject *read_value(Reader *reader, int depth) noexcept:
    cdef uint64_t word
    cdef double real
    if not read_number(reader, 1, &word):
        return NULL
    cdef unsigned char opcode = <unsigned char>word
    if opcode == SHORT_BINUNICODE or opcode == SHORT_BINBYTES:
        if read_number(reader, 1, &word):
            return read_sized(reader, opcode == SHORT_BINUNICODE, word)
    elif opcode == BINUNICODE or opcode == BINBYTES:
        if read_number(reader, 4, &word):
            return read_sized(reader, opcode == BINUNICODE, word)
    elif opcode == BININT1:
        if read_number(reader, 1, &word):
            return PyLong_FromLongLong(<int64_t>word)
    elif opcode == BININT2:
        if read_number(reader, 2, &word):
            return PyLong_FromLongLong(<int64_t>word)
    elif opcode == BININT:
        if read_number(reader, 4, &word):
            return PyLong_FromLongLong(<int32_t>word)
    elif opcode == LONG1:
        if read_number(reader, 1, &word) and word == 8 and read_number(reader, 8, &word):
            return PyLong_FromLongLong(<int64_t>word)
    elif opcode == BINFLOAT:
        if read_number(reader, 8, &word):
            word = swap_bytes(word)
            memcpy(&real, &word, 8)
            return PyFloat_FromDouble(real)
    elif opcode == NONE:
        return Py_NewRef(Py_None)
    elif opcode == NEWTRUE:
        return Py_NewRef(Py_True)
    elif opcode == NEWFALSE:
        return Py_NewRef(Py_False)
    elif opcode == EMPTY_DICT:
        return read_dict(reader, depth + 1)
    elif opcode == MARK:
        return read_sequence(reader, depth + 1)
    elif opcode == EMPTY_TUPLE:
        return PyTuple_New(0)
    return NULL


cdef object decode_record(const unsigned char *data, uint64_t length):
    cdef PyObject *stack[RECORD_BYTES_MAX]  # every item takes at least one byte
    cdef PyObject *value = NULL
    cdef Reader reader
    if is_record(data, length) and data[length - 1] == STOP:
        reader.at = data + 2
        reader.end = data + length - 1
        reader.top = stack
        value = read_value(&reader, 0)
    if value != NULL:
        result = <object>value
        Py_DECREF(value)
        if reader.at == reader.end:
            return result
    elif PyErr_Occurred() != NULL:
        if PyErr_ExceptionMatches(PyExc_MemoryError):
            raise MemoryError()
        PyErr_Clear()  # invalid UTF-8, or a dict key that cannot be hashed
    raise CorruptError(f"cannot decode a record of {length} bytes: the bytes are malformed; "
                       f"store the value again or delete its key")


def dumps(value):
    """Return the value as a record, or None if it needs pickle."""
    cdef unsigned char buffer[RECORD_BYTES_MAX]
    cdef Py_ssize_t length = encode_record(value, buffer)
    return buffer[:length] if length else None


def loads(bytes data not None):
    """Return the value of a record. Raises CorruptError for any other bytes."""
    return decode_record(data, len(data))
