# Part of cache.pyx: the keys of calls, and the fast path of a memoized function.


cdef inline Py_ssize_t append_text(char *text, Py_ssize_t at, const char *part,
                                   size_t length) noexcept:
    memcpy(text + at, part, length)
    return at + length


cdef inline Py_ssize_t append_repr(char *text, Py_ssize_t at, object argument) noexcept:
    # Appends repr(argument) for a 64-bit int, a bool, None or a simple ASCII str. Returns the end,
    # or -1.
    cdef char digits[20]
    cdef int overflow = 0, count = 0
    cdef int64_t number
    cdef uint64_t magnitude
    cdef Py_ssize_t length, i
    cdef const char *characters
    if type(argument) is int:
        number = as_int64(argument, &overflow)
        if overflow:
            return -1
        magnitude = -<uint64_t>number if number < 0 else <uint64_t>number
        if number < 0:
            text[at] = b"-"
            at += 1
        while magnitude or not count:
            digits[count] = <char>(48 + magnitude % 10)
            magnitude //= 10
            count += 1
        for i in range(count):
            text[at + i] = digits[count - 1 - i]
        return at + count
    if argument is None:
        return append_text(text, at, b"None", 4)
    if argument is True:
        return append_text(text, at, b"True", 4)
    if argument is False:
        return append_text(text, at, b"False", 5)
    if type(argument) is not str or not PyUnicode_IS_COMPACT_ASCII(argument):
        return -1
    length, characters = PyUnicode_GET_LENGTH(argument), <const char *>PyUnicode_DATA(argument)
    if at + length > CALL_KEY_MAX:
        return -1
    text[at] = text[at + 1 + length] = b"'"
    for i in range(length):
        if not 32 <= characters[i] < 127 or characters[i] == b"'" or characters[i] == b"\\":
            return -1
        text[at + 1 + i] = characters[i]
    return at + length + 2


cdef Py_ssize_t append_keywords(char *text, Py_ssize_t at, dict named) except -2:
    # Appends str(sorted(named.items())). Returns the end, or -1.
    cdef list names = list(named)
    for name in names:
        if type(name) is not str:
            return -1
    names.sort()
    for name in names:
        if name is names[0]:
            at = append_text(text, at, b"[(", 2)
        else:
            at = append_text(text, at, b"), (", 4)
        at = append_repr(text, at, name)
        if not 0 <= at < CALL_KEY_MAX:
            return -1
        at = append_repr(text, append_text(text, at, b", ", 2), named[name])
        if not 0 <= at < CALL_KEY_MAX:
            return -1
    return append_text(text, at, b")]", 2)


cpdef object call_key(str prefix, tuple arguments, dict named=None):
    """Return the text of a call as memoize.py defines it, or None for an unusual argument."""
    cdef char text[CALL_KEY_MAX + 32]
    cdef Py_ssize_t at = PyUnicode_GET_LENGTH(prefix), count = len(arguments), i
    if not PyUnicode_IS_COMPACT_ASCII(prefix) or at > CALL_KEY_MAX:
        return None
    memcpy(text, PyUnicode_DATA(prefix), at)
    text[at] = b"("
    at += 1
    for i in range(count):
        if i:
            memcpy(text + at, b", ", 2)
            at += 2
        at = append_repr(text, at, arguments[i])
        if not 0 <= at < CALL_KEY_MAX:
            return None
    if count == 1:
        text[at] = b","
        at += 1
    at = append_text(text, at, b")", 1)
    if named:
        at = append_keywords(text, at, named)
    if not 0 <= at <= CALL_KEY_MAX:
        return None
    key = PyUnicode_New(at, 127)
    memcpy(PyUnicode_DATA(key), text, at)
    return key


# Parts of a call's id that equal no argument.
cdef object TRUE_ID = object(), FALSE_ID = object(), KEYWORDS_ID = object()


cdef inline object argument_id(object argument):
    # Among other types, 1 == True == 1.0.
    if type(argument) is int or type(argument) is str or argument is None:
        return argument
    return TRUE_ID if argument is True else FALSE_ID if argument is False else MISSING


cdef inline bint set_id(tuple call, Py_ssize_t at, object part) noexcept:
    Py_INCREF(part)
    PyTuple_SET_ITEM(call, at, part)
    return part is not MISSING


cdef object general_call_id(tuple arguments, dict named):
    cdef tuple call = PyTuple_New(len(arguments) + 1 + 2 * len(named))
    cdef Py_ssize_t at = 0
    for argument in arguments:
        if not set_id(call, at, argument_id(argument)):
            return MISSING
        at += 1
    set_id(call, at, KEYWORDS_ID)
    for name, argument in named.items():
        if not (set_id(call, at + 1, argument_id(name))
                and set_id(call, at + 2, argument_id(argument))):
            return MISSING
        at += 2
    return call


cdef inline object call_id(tuple arguments, dict named):
    # A dictionary key for the call, or MISSING.
    if named:
        return general_call_id(arguments, named)
    for argument in arguments:
        if type(argument) is not int and type(argument) is not str and argument is not None:
            return general_call_id(arguments, named)
    return arguments[0] if len(arguments) == 1 else arguments


cdef inline bint is_small_and_immutable(object value) noexcept:
    kind = type(value)
    if kind is str or kind is bytes:
        return PyObject_Size(value) <= COPY_BYTES
    return kind is int or kind is float or kind is bool or value is None


cdef class Calls:
    """The fast path of one memoized function, for ints, strings, bools and None as arguments.

    It keeps process-local copies of a few small immutable results, as `live=True` does for all.
    """

    cdef CacheCore cache
    cdef str prefix
    cdef object function, ttl, fresh
    cdef dict copies  # by call_id
    cdef uint64_t refused  # results that found `copies` full

    def __reduce__(self):
        return Calls, ()  # with its function, to another process

    def bind(self, CacheCore cache not None, str prefix not None, function, ttl, fresh):
        """Use this cache from now on, as long as its cluster runs."""
        if cache is not self.cache:
            copies = {}
            with cython.critical_section(self):
                _previous = (self.cache, self.copies, self.prefix, self.function, self.ttl,
                             self.fresh)
                stop_threads()  # calls take no lock
                self.prefix, self.function, self.ttl, self.fresh = prefix, function, ttl, fresh
                self.copies, self.cache = copies, cache
                resume_threads()

    def call(self, tuple arguments not None, dict named not None, /):
        """Return the result, or the missing marker if the call needs the general path."""
        cdef CacheCore cache = self.cache
        cdef dict copies = self.copies  # both stay valid while another thread binds again
        cdef Copy copy
        cdef Verdict verdict
        call = call_id(arguments, named)
        if (call is MISSING or cache is None or cache.handle.cluster == NULL
                or not dsm_cluster_running(cache.handle.cluster)):
            return MISSING
        cache.ready()
        copy = <Copy>dict_item(<PyObject *>copies, call)
        if copy is not None:
            if cache.is_current(copy):
                cache.count_hit(copy.trailer.ticket)
                return copy.value
            copies.pop(call, None)
        key = call_key(self.prefix, arguments, named)
        if key is None:
            return MISSING
        value = cache.look_up(key, &verdict)
        if verdict > KNOWN_ABSENT:
            return cache.load(key, verdict, self.function, arguments, named, self.ttl, self.fresh)
        if is_small_and_immutable(value):
            self.keep(cache, copies, call, key)
        return value

    cdef int keep(self, CacheCore cache, dict copies, object call, str key) except -1:
        cdef Entry entry
        handle_ready(cache.handle)
        cdef dsm_bound bound = dsm_cache_bound(cache.handle.space, &cache.cache)
        cdef uint64_t most = bound.limit
        if bound.kind == DSM_BOUND_BYTES:
            most //= 4 * COPY_BYTES
        if <uint64_t>len(copies) >= min(most, <uint64_t>CALL_COPIES_MAX):
            self.refused += 1
            if self.refused % (16 * CALL_COPIES_MAX) == 0:  # other calls have become popular
                copies.clear()
            return 0
        entry = cache._entry(key)
        if (entry.state == DSM_ENTRY_PRESENT and not entry.parsed.trailer.holder_count
                and entry.parsed.value_bytes <= COPY_BYTES
                and is_small_and_immutable(entry.decode())):
            copy = cache.copy_of(key, entry)
            if copy is not None:
                copies[call] = copy
        return 0
