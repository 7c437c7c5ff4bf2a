# Compares a record (record_codec.pyx), or its first bytes, with a value, without decoding it.
#
# The comparison visits the parts in the order of `item == value`, and ends at the first pair that
# differs. It gives up at a part that could run the program's code, and the caller then decodes the
# item. Nothing about a class is stored with an item, so a redefined class takes effect at once.
#
# A prefix can be ambiguous: MARK starts a tuple, a list or a frozenset, and the MARK after an empty
# container may start its sibling. The comparison assumes the type of the value. If that is wrong,
# the item differs anyway. DIFFERENT is therefore a proof, and SIMILAR is not.
from cpython.object cimport Py_TYPE
from dsm_native._native.values.record_codec cimport is_record
from libc.stdint cimport int32_t
from libc.string cimport memchr

cdef extern from *:
    const char *PyUnicode_AsUTF8AndSize(object text, Py_ssize_t *size) except NULL
    uint64_t swap_bytes "__builtin_bswap64"(uint64_t word)

cdef enum:  # verdicts
    DIFFERENT
    SIMILAR  # no part differs, and none has an equality of its own
    UNKNOWN

cdef enum:
    DEPTH_MAX = 16
    DATE_BYTES = 4
    DATETIME_BYTES = 10

cdef struct Cursor:
    const unsigned char *at
    const unsigned char *end


cdef inline bint skip(Cursor *cursor, unsigned char opcode) noexcept:
    if cursor.at == cursor.end or cursor.at[0] != opcode:
        return False
    cursor.at += 1
    return True


cdef inline bint take(Cursor *cursor, void *target, Py_ssize_t size) noexcept:
    if cursor.end - cursor.at < size:
        return False
    memcpy(target, cursor.at, size)
    cursor.at += size
    return True


cdef inline bint compares_as_tuple(object value) noexcept:
    return isinstance(value, tuple) and Py_TYPE(value).tp_richcompare == Py_TYPE(()).tp_richcompare


cdef inline int compare_other_type(object value) noexcept:
    # The verdict for a part whose built-in type cannot equal that of the value.
    if (is_scalar(value) or type(value) is str or type(value) is bytes or type(value) is list
            or type(value) is dict or compares_as_tuple(value)):
        return DIFFERENT
    return UNKNOWN


cdef int compare_string(Cursor *cursor, Py_ssize_t size, bint is_text, object value) except -1:
    cdef const char *data
    cdef Py_ssize_t length, available = cursor.end - cursor.at
    if is_text and type(value) is str:
        try:
            data = PyUnicode_AsUTF8AndSize(value, &length)
        except UnicodeEncodeError:
            return UNKNOWN
    elif not is_text and type(value) is bytes:
        data, length = <bytes>value, len(<bytes>value)
    else:
        return compare_other_type(value)
    if length != size or memcmp(cursor.at, data, min(size, available)):
        return DIFFERENT
    if size > available:
        return UNKNOWN
    cursor.at += size
    return SIMILAR


cdef object read_scalar(Cursor *cursor):
    # Returns NotImplemented for any other part.
    cdef unsigned char opcode = 0, size = 0
    cdef int32_t small = 0
    cdef uint64_t word = 0
    cdef double real
    take(cursor, &opcode, 1)
    if opcode == NONE:
        return None
    if opcode in (NEWTRUE, NEWFALSE):
        return opcode == NEWTRUE
    if opcode in (BININT1, BININT2, BININT):
        if take(cursor, &small, 1 if opcode == BININT1 else 2 if opcode == BININT2 else 4):
            return small
    elif opcode == LONG1:
        if take(cursor, &size, 1) and 0 < size <= 8 and take(cursor, &word, size):
            return <int64_t>(word << 64 - 8 * size) >> 64 - 8 * size
    elif opcode == BINFLOAT and take(cursor, &word, 8):
        word = swap_bytes(word)
        memcpy(&real, &word, 8)
        return real
    return NotImplemented


cdef object read_dict_key(Cursor *cursor):
    cdef unsigned char size = 0
    if not skip(cursor, SHORT_BINUNICODE):
        return read_scalar(cursor)
    if not take(cursor, &size, 1) or cursor.end - cursor.at < size:
        return NotImplemented
    key = PyUnicode_DecodeUTF8(<const char *>cursor.at, size, "surrogatepass")
    cursor.at += size
    skip(cursor, MEMOIZE)
    return key


cdef object find_base(bytes name):
    # Returns `tuple` for the name of an ordinary named tuple, `date` or `datetime`, or else None.
    module, qualname, _ = name.decode().split("\n")
    kind = sys.modules.get(module)
    for part in qualname.split("."):
        kind = getattr(kind, "__dict__", {}).get(part)
    if type(kind) is not type:
        return None
    if is_date_class(kind):
        return kind
    names = getattr(kind.__new__, "__globals__", {})
    if (kind.__eq__ is tuple.__eq__ and names.get("_tuple_new") is tuple.__new__
            and names.get("__name__", "").startswith("namedtuple_")):
        return tuple
    return None


cdef int compare_date(Cursor *cursor, object value) except -1:
    cdef unsigned char state[DATETIME_BYTES]
    cdef unsigned char size = 0
    if not (skip(cursor, SHORT_BINBYTES) and take(cursor, &size, 1)
            and size in (DATE_BYTES, DATETIME_BYTES) and take(cursor, state, size)):
        return UNKNOWN
    skip(cursor, MEMOIZE)
    if not (skip(cursor, TUPLE) and skip(cursor, REDUCE)) or has_time_zone(value):
        return UNKNOWN
    state[2] &= 127  # equality ignores `fold`
    return DIFFERENT if memcmp(state, find_date_state(value), size) else SIMILAR


@cython.final
@cython.internal
cdef class Comparer:
    """Compares the records of one search. It looks up each class once."""

    cdef dict bases
    cdef bytes last_name
    cdef object last_base

    def __cinit__(self):
        self.bases, self.last_name = {}, b""

    cdef int compare_entry(self, const char *data, size_t available, size_t size, bint is_text,
                           object value) except -1:
        # For an entry that is a string or bytes, of which `available` bytes are given.
        cdef Cursor cursor = Cursor(<unsigned char *>data, <unsigned char *>data + available)
        if is_text or not size or cursor.at[0] != PICKLE_START:
            return compare_string(&cursor, size, is_text, value)
        if not is_record(cursor.at, available):
            return UNKNOWN
        cursor.at += 4
        return self.compare(&cursor, value, 0)

    cdef int compare(self, Cursor *cursor, object value, int depth) except -1:
        cdef uint32_t size = 0
        cdef unsigned char opcode = 0
        cdef int verdict
        if depth > DEPTH_MAX or not take(cursor, &opcode, 1):
            return UNKNOWN
        if opcode in (SHORT_BINUNICODE, SHORT_BINBYTES, BINUNICODE, BINBYTES):
            if not take(cursor, &size, 4 if opcode in (BINUNICODE, BINBYTES) else 1):
                return UNKNOWN
            verdict = compare_string(cursor, size, opcode in (SHORT_BINUNICODE, BINUNICODE), value)
        elif opcode == MARK and compares_as_tuple(value):
            verdict = self.compare_items(cursor, value, TUPLE, depth)
        elif opcode == MARK and type(value) is list:
            verdict = self.compare_items(cursor, value, LIST, depth)
        elif opcode == EMPTY_TUPLE and compares_as_tuple(value):
            verdict = DIFFERENT if len(<tuple>value) else SIMILAR
        elif (opcode == EMPTY_LIST and type(value) is list
              or opcode == EMPTY_DICT and type(value) is dict):
            skip(cursor, MEMOIZE)
            if not skip(cursor, MARK):
                return UNKNOWN if cursor.at == cursor.end else DIFFERENT if value else SIMILAR
            if not value:
                return UNKNOWN
            if opcode == EMPTY_DICT:
                return self.compare_dict(cursor, value, depth)
            return self.compare_items(cursor, value, APPENDS, depth)
        elif opcode in (MARK, EMPTY_TUPLE, EMPTY_LIST, EMPTY_DICT):
            return compare_other_type(value)
        elif opcode == GLOBAL:
            verdict = self.compare_instance(cursor, value, depth)
        else:
            cursor.at -= 1
            part = read_scalar(cursor)
            if part is NotImplemented:
                return UNKNOWN
            if not is_scalar(value):
                return compare_other_type(value)
            verdict = SIMILAR if part == value else DIFFERENT
        skip(cursor, MEMOIZE)
        return verdict

    cdef int compare_items(self, Cursor *cursor, object items, unsigned char last,
                           int depth) except -1:
        cdef int verdict
        if type(items) is list:  # another thread may change it; each part has at least one byte
            items = tuple((<list>items)[:cursor.end - cursor.at])
        for part in <tuple>items:
            verdict = self.compare(cursor, part, depth + 1)
            if verdict != SIMILAR:
                return verdict
        return SIMILAR if skip(cursor, last) else UNKNOWN

    cdef int compare_dict(self, Cursor *cursor, dict value, int depth) except -1:
        cdef int verdict
        while not skip(cursor, SETITEMS):
            key = read_dict_key(cursor)
            if key is NotImplemented:
                return UNKNOWN
            part = value.get(key, self)
            verdict = DIFFERENT if part is self else self.compare(cursor, part, depth + 1)
            if verdict != SIMILAR:
                return verdict
        # A MARK may start more items of this dict, unless the value has no more.
        return UNKNOWN if len(value) >= BATCH_ITEMS else SIMILAR

    cdef bint read_class(self, Cursor *cursor) except -1:
        # Sets `last_base`. Returns False if the name is incomplete.
        cdef const unsigned char *name = cursor.at
        cdef Py_ssize_t size = len(self.last_name)
        if 0 < size <= cursor.end - name and not memcmp(name, <char *>self.last_name, size):
            cursor.at += size
            return True
        for _ in range(2):
            line_end = <const unsigned char *>memchr(cursor.at, c'\n', cursor.end - cursor.at)
            if line_end == NULL:
                return False
            cursor.at = line_end + 1
        self.last_name = name[:cursor.at - name]
        if self.last_name not in self.bases:
            self.bases[self.last_name] = find_base(self.last_name)
        self.last_base = self.bases[self.last_name]
        return True

    cdef int compare_instance(self, Cursor *cursor, object value, int depth) except -1:
        cdef int verdict
        if not self.read_class(cursor):
            return UNKNOWN
        skip(cursor, MEMOIZE)
        if self.last_base is None or not skip(cursor, MARK):
            return UNKNOWN
        if self.last_base is not tuple and self.last_base is type(value):
            return compare_date(cursor, value)
        if self.last_base is not tuple or not compares_as_tuple(value):
            return compare_other_type(value)
        verdict = self.compare_items(cursor, value, TUPLE, depth)
        # The attributes of an instance could follow, and would look like its sibling.
        if verdict == SIMILAR and not (skip(cursor, NEWOBJ) and depth == 0):
            return UNKNOWN
        return verdict
