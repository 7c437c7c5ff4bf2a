# Part of cache.pyx: the keys of calls, and the fast path of a memoized function.


class Omitted:
    """Stands for an argument that has its default, in the key of a call."""

    def __repr__(self):
        return "_"

    def __reduce__(self):
        return "OMITTED"


OMITTED = Omitted()
cdef object OMITTED_ARGUMENT = OMITTED
cdef dict NO_KEYWORDS = {}


cdef inline Py_ssize_t append_text(char *text, Py_ssize_t at, const char *part,
                                   size_t length) noexcept:
    memcpy(text + at, part, length)
    return at + length


cdef inline Py_ssize_t append_repr(char *text, Py_ssize_t at, object argument) except -2:
    # Appends repr(argument) for a 64-bit int, a float, a bool, None or a simple ASCII str. Returns
    # the end, or -1.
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
    if argument is OMITTED_ARGUMENT:
        return append_text(text, at, b"_", 1)
    if type(argument) is float:
        number_text = repr(argument)
        return append_text(text, at, <const char *>PyUnicode_DATA(number_text), len(number_text))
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


@cython.final
cdef class Parameters:
    """Gives all spellings of a call the same arguments.

    The result has a place for each parameter, and then the remaining arguments. A default is
    omitted, because it may differ between processes. An invalid call never equals a valid one.

    Args:
        names: The positional parameters, and then the keyword-only ones.
        nameless: The number of positional-only parameters.
        positional: The number of all positional parameters.
        defaults: The default of each parameter, or the missing marker.
        literals: The repr of each default that is equal only to values with that repr, or None.
    """

    cdef tuple names, defaults, literals
    cdef Py_ssize_t nameless, positional, required

    def __cinit__(self, tuple names not None, Py_ssize_t nameless, Py_ssize_t positional,
                  tuple defaults not None, tuple literals not None):
        self.names, self.defaults, self.literals = names, defaults, literals
        self.nameless, self.positional = nameless, positional
        while self.required < positional and defaults[self.required] is MISSING:
            self.required += 1

    cdef inline bint is_normal(self, tuple arguments, dict named) noexcept:
        return not named and len(arguments) <= self.required

    cdef bint is_default(self, Py_ssize_t index, object value) except -1:
        default, kind = self.defaults[index], type(value)
        if value is default:
            return True
        if kind is not type(default) or kind is bool or self.literals[index] is None:
            return False
        if kind is int or kind is str or kind is bytes or (kind is float and value):
            return value == default
        if kind is tuple and len(value) != len(default):
            return False
        return repr(value) == self.literals[index]

    cpdef tuple normalize(self, tuple arguments, dict named):
        """Return the positional and the keyword arguments that stand for a call."""
        if self.is_normal(arguments, named):
            return arguments, named
        cdef Py_ssize_t index, given = min(len(arguments), self.positional), used = 0, end = 0
        cdef list places = []
        for index in range(len(self.names)):
            if index < given:
                value = arguments[index]
            elif index >= self.nameless and named:
                value = named.get(self.names[index], MISSING)
                used += value is not MISSING
            else:
                value = MISSING
            if value is MISSING or self.is_default(index, value):
                value = OMITTED_ARGUMENT
            else:
                end = index + 1
            places.append(value)
        if len(arguments) > given:
            places += arguments[given:]
        elif end < len(places):
            del places[end:]
        if used == len(named):
            return tuple(places), NO_KEYWORDS
        rest = dict(named)  # an argument that is given twice stays in it
        for name in self.names[max(given, self.nameless):]:
            rest.pop(name, None)
        return tuple(places), rest


cdef extern from *:
    """
    #if PY_VERSION_HEX < 0x030C0000
    #define dsm__dict_version(mapping) (((PyDictObject *)(mapping))->ma_version_tag)
    #else
    #define dsm__dict_version(mapping) 0
    #endif
    #define dsm__type_dict(kind) (((PyTypeObject *)(kind))->tp_dict)
    #define dsm__code_place(function) (&((PyFunctionObject *)(function))->func_code)
    #define dsm__cell_place(cell) (&((PyCellObject *)(cell))->ob_ref)
    """
    uint64_t dict_version "dsm__dict_version"(PyObject *mapping) noexcept  # 0 if it is unknown
    PyObject *type_dict "dsm__type_dict"(object kind) noexcept
    PyObject **code_place "dsm__code_place"(object function) noexcept
    PyObject **cell_place "dsm__cell_place"(object cell) noexcept
    bint PyCell_Check(object value) noexcept
    bint PyDict_Next(object mapping, Py_ssize_t *position, PyObject **key,
                     PyObject **value) noexcept


cdef struct Pointer:  # to the code of a function, or to the content of a cell
    PyObject **place
    PyObject *value


cdef struct Binding:
    Py_ssize_t position  # in the namespace, which is faster to check than a lookup
    PyObject *name
    PyObject *value  # NULL if the name must be absent


cdef struct Namespace:
    PyObject *names
    uint64_t version  # at the last successful check
    Binding *first
    Binding *end


cdef inline PyObject *point_to(object value) noexcept:
    if value is MISSING:
        return NULL
    return <PyObject *>value


cdef bint match_namespace(Namespace *namespace) except -1:
    cdef Py_ssize_t position
    cdef PyObject *key
    cdef PyObject *value
    cdef Binding *binding = namespace.first
    cdef dict names = <dict>namespace.names
    with cython.critical_section(names):
        while binding != namespace.end:
            position = binding.position
            if binding.value == NULL:
                if <object>binding.name in names:
                    return False
            elif (not PyDict_Next(names, &position, &key, &value)
                  or key != binding.name or value != binding.value):
                return False
            binding += 1
    return True


@cython.final
cdef class Bindings:
    """Notices that a variable has got another value. Each hit checks it, so it has flat arrays.

    Args:
        variables: Pairs of an owner and the expected value of each name, or the missing marker.
            An owner is a class, a dict or a cell.
        functions: Functions whose code must stay too. IPython's autoreload replaces it in place.
        probes: For any other variable, a function that reads it, its argument and the value.
    """

    cdef list retained, probes
    cdef readonly bint has_expired
    cdef Pointer *pointers
    cdef Namespace *namespaces
    cdef Binding *bindings
    cdef Py_ssize_t pointer_count, namespace_count, binding_count

    def __cinit__(self, list variables not None, list functions not None, list probes not None):
        cdef Py_ssize_t count = sum([len(values) for _, values in variables])
        self.retained, self.probes = [variables, functions], probes
        self.pointers = <Pointer *>PyMem_Malloc((count + len(functions)) * sizeof(Pointer))
        self.namespaces = <Namespace *>PyMem_Malloc(len(variables) * sizeof(Namespace))
        self.bindings = <Binding *>PyMem_Malloc(count * sizeof(Binding))
        if self.pointers == NULL or self.namespaces == NULL or self.bindings == NULL:
            raise MemoryError()
        for function in functions:
            self.add_pointer(code_place(function), function.__code__)
        for owner, values in variables:
            if PyCell_Check(owner):
                for value in values.values():
                    self.add_pointer(cell_place(owner), value)
            elif isinstance(owner, dict):  # also of a subclass
                self.add_namespace(<dict>owner, values)
            else:
                self.add_namespace(<dict>type_dict(owner), values)

    def __dealloc__(self):
        PyMem_Free(self.pointers)
        PyMem_Free(self.namespaces)
        PyMem_Free(self.bindings)

    cdef int add_pointer(self, PyObject **place, object value) except -1:
        self.retained.append(value)
        self.pointers[self.pointer_count] = Pointer(place, point_to(value))
        self.pointer_count += 1
        return 0

    cdef int add_namespace(self, dict names, dict values) except -1:
        cdef Py_ssize_t position = 0, start = 0
        cdef PyObject *key
        cdef PyObject *value
        cdef Binding *first = self.bindings + self.binding_count
        cdef dict pending = values.copy()
        self.retained.append(names)
        with cython.critical_section(names):
            while pending and PyDict_Next(names, &position, &key, &value):
                if pending.get(<object>key, MISSING) is not MISSING:
                    self.add_binding(start, <object>key, pending.pop(<object>key))
                start = position
        for name in pending:
            self.add_binding(0, name, pending[name])
        self.namespaces[self.namespace_count] = Namespace(
            <PyObject *>names, 0, first, self.bindings + self.binding_count)
        self.namespace_count += 1
        return 0

    cdef int add_binding(self, Py_ssize_t position, object name, object value) except -1:
        self.retained += name, value
        self.bindings[self.binding_count] = Binding(position, <PyObject *>name, point_to(value))
        self.binding_count += 1
        return 0

    def expire(self):
        """Let every later check fail."""
        self.has_expired = True

    cdef bint match_probes(self) except -1:
        for read, owner, expected in self.probes:
            try:
                value = read(owner)
            except Exception:
                value = MISSING
            if value is not expected:
                return False
        return True

    cpdef bint are_current(self) except -1:
        """Return whether all variables have their expected values. A false alarm is possible."""
        cdef uint64_t version
        cdef Py_ssize_t index
        cdef size_t difference = self.has_expired
        cdef Pointer *pointers = self.pointers
        cdef Namespace *namespace
        for index in range(self.pointer_count):
            difference |= <size_t>pointers[index].place[0] ^ <size_t>pointers[index].value
        for index in range(self.namespace_count):
            namespace = self.namespaces + index
            version = dict_version(namespace.names)
            if not version or version != namespace.version:
                if not match_namespace(namespace):
                    return False
                if version:
                    namespace.version = version
        return not difference and (not self.probes or self.match_probes())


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
    """The fast path of one memoized function, for numbers, strings, bools and None as arguments.

    It keeps process-local copies of a few small immutable results, as `live=True` does for all.
    """

    cdef CacheCore cache
    cdef str prefix
    cdef Parameters parameters
    cdef Bindings bindings  # for which the prefix holds
    cdef object function, ttl, fresh
    cdef dict copies  # by call_id
    cdef uint64_t refused  # results that found `copies` full

    def __reduce__(self):
        return Calls, ()  # with its function, to another process

    def bind(self, CacheCore cache not None, str prefix not None, function, ttl, fresh,
             Parameters parameters=None, Bindings bindings=None):
        """Use this cache from now on, as long as its cluster runs and the bindings are current."""
        if cache is not self.cache or bindings is not self.bindings:
            copies = {}
            with cython.critical_section(self):
                _previous = (self.cache, self.copies, self.prefix, self.function, self.ttl,
                             self.fresh, self.parameters, self.bindings)
                stop_threads()  # calls take no lock
                self.prefix, self.function, self.ttl, self.fresh = prefix, function, ttl, fresh
                self.parameters, self.bindings = parameters, bindings
                self.copies, self.cache = copies, cache
                resume_threads()

    def call(self, tuple arguments not None, dict named not None, /):
        """Return the result, or the missing marker if the call needs the general path."""
        cdef CacheCore cache = self.cache
        cdef dict copies = self.copies  # these stay valid while another thread binds again
        cdef Bindings bindings = self.bindings
        cdef str prefix = self.prefix
        cdef Copy copy
        cdef Verdict verdict
        call = call_id(arguments, named)
        if (cache is None or cache.handle.cluster == NULL
                or not dsm_cluster_running(cache.handle.cluster)
                or (bindings is not None and not bindings.are_current())):
            return MISSING
        cache.ready()
        copy = None if call is MISSING else <Copy>dict_item(<PyObject *>copies, call)
        if copy is not None:
            if cache.is_current(copy):
                cache.count_hit(copy.trailer.ticket)
                return copy.value
            copies.pop(call, None)
        cdef Parameters parameters = self.parameters
        if parameters is None or parameters.is_normal(arguments, named):
            key = call_key(prefix, arguments, named)
        else:
            leading, rest = parameters.normalize(arguments, named)
            key = call_key(prefix, leading, rest)
        if key is None:
            return MISSING
        value = cache.look_up(key, &verdict)
        if verdict > KNOWN_ABSENT:
            return cache.load(key, verdict, self.function, arguments, named, self.ttl, self.fresh)
        if call is not MISSING and is_small_and_immutable(value):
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
