# Part of record_codec.pyx: runs a record's opcodes with the results that pickle would have.
#
# Each `read_` function returns False for malformed bytes. Every length and index is checked. Until
# the record names a class, no Python code runs.

cdef extern from *:
    """
    #if PY_VERSION_HEX < 0x030D0000
    #define PyObject_GetOptionalAttr _PyObject_LookupAttr
    #endif
    """
    int PyObject_GetOptionalAttr(object owner, object name, PyObject **value) except -1

cdef enum:
    STACK_ITEMS = 256
    # MARK pushes a tagged word instead of an object. It holds the enclosing `base` and `has_keys`.
    IS_MARK = 1
    HAD_KEYS = 2

cdef struct Stack:
    PyObject **items  # owned references
    size_t count, capacity
    PyObject *first_items[STACK_ITEMS]

cdef struct Reader:
    const unsigned char *at
    const unsigned char *end
    size_t base  # the index after the innermost mark, or 0
    bint has_keys  # whether the items after that mark are those of a new dict
    bint ran_python
    bint paused_collector
    PyObject *find_class
    PyObject *classes  # the list that BINPERSID indexes, or NULL
    PyObject *buffers  # the sequence that NEXT_BUFFER consumes, or None
    Py_ssize_t buffer_count
    Stack stack
    Stack memo


cdef inline void start_stack(Stack *stack) noexcept:
    stack.items, stack.count, stack.capacity = stack.first_items, 0, STACK_ITEMS


cdef int grow_stack(Stack *stack) except -1:
    cdef PyObject **larger = <PyObject **>PyMem_Malloc(4 * stack.capacity * sizeof(PyObject *))
    if larger == NULL:
        raise MemoryError()
    memcpy(larger, stack.items, stack.count * sizeof(PyObject *))
    if stack.items != stack.first_items:
        PyMem_Free(stack.items)
    stack.items = larger
    stack.capacity *= 4
    return 0


cdef inline void drop_items(Stack *stack, size_t count) noexcept:
    # Shortens the stack to `count` items.
    cdef size_t i
    for i in range(count, stack.count):
        if not <uintptr_t>stack.items[i] & IS_MARK:
            Py_DECREF(stack.items[i])
    stack.count = count


cdef inline void free_stack(Stack *stack) noexcept:
    drop_items(stack, 0)
    if stack.items != stack.first_items:
        PyMem_Free(stack.items)


cdef inline void start_reader(Reader *reader, const unsigned char *data, uint64_t length,
                              object find_class) noexcept:
    reader.at = reader.end = data
    if length > 4 and memcmp(data, PyBytes_AS_STRING(<PyObject *>HEADER), 4) == 0:
        reader.at, reader.end = data + 4, data + length - 1
    elif length > 2 and data[1] == 4:
        reader.at, reader.end = data + 2, data + length - 1
    reader.base = reader.buffer_count = 0
    reader.has_keys = reader.ran_python = False
    reader.find_class = <PyObject *>find_class
    # A long record would start collections, although none of its containers can be garbage.
    reader.paused_collector = ALLOCATION_COLLECTS and length > RECORD_BYTES_MAX and PyGC_Disable()
    start_stack(&reader.stack)
    start_stack(&reader.memo)


cdef inline void resume_collector(Reader *reader) noexcept:
    if reader.paused_collector:
        reader.paused_collector = False
        PyGC_Enable()


cdef inline void finish_reader(Reader *reader) noexcept:
    resume_collector(reader)
    free_stack(&reader.stack)
    free_stack(&reader.memo)


cdef inline bint push(Reader *reader, PyObject *new_reference) noexcept:
    # read_opcodes reserves the space.
    reader.stack.items[reader.stack.count] = new_reference
    reader.stack.count += 1
    return True


cdef inline bint push_mark(Reader *reader, bint has_keys) noexcept:
    push(reader, <PyObject *>(reader.base << 2 | (HAD_KEYS if reader.has_keys else 0) | IS_MARK))
    reader.base = reader.stack.count
    reader.has_keys = has_keys
    return True


cdef inline void pop_mark(Reader *reader) noexcept:
    # The items after the mark must have been released or moved.
    cdef uintptr_t word = <uintptr_t>reader.stack.items[reader.base - 1]
    reader.stack.count = reader.base - 1
    reader.base = word >> 2
    reader.has_keys = word & HAD_KEYS != 0


cdef inline PyObject *before_mark(Reader *reader, size_t distance) noexcept:
    # The object at this distance below the innermost mark, or NULL.
    if reader.base <= distance or <uintptr_t>reader.stack.items[reader.base - 1 - distance] & 1:
        return NULL
    return reader.stack.items[reader.base - 1 - distance]


cdef inline bint read_number(Reader *reader, size_t length, uint64_t *word) noexcept:
    word[0] = 0
    if <size_t>(reader.end - reader.at) < length:
        return False
    memcpy(word, reader.at, length)
    reader.at += length
    return True


cdef inline bint skip_opcode(Reader *reader, unsigned char opcode) noexcept:
    if reader.at == reader.end or reader.at[0] != opcode:
        return False
    reader.at += 1
    return True


# ---- built-in types ---------------------------------------------------------------------------

cdef inline bint read_sized(Reader *reader, unsigned char opcode, size_t length_bytes) except -1:
    cdef uint64_t length, word
    if not read_number(reader, length_bytes, &length) or length > <size_t>(reader.end - reader.at):
        return False
    cdef const unsigned char *data = reader.at
    reader.at += length
    if opcode == BINUNICODE:
        if reader.has_keys and (reader.stack.count - reader.base) & 1 == 0:
            return push(reader, create_name(data, length))
        return push(reader, create_text(data, length))
    if opcode == BINBYTES:
        return push(reader, PyBytes_FromStringAndSize(<const char *>data, length))
    if opcode == BYTEARRAY8:
        return push(reader, PyByteArray_FromStringAndSize(<const char *>data, length))
    if length != 8:
        return push(reader, long_from_bytes(data, length, True, True))
    memcpy(&word, data, 8)
    return push(reader, PyLong_FromLongLong(<int64_t>word))


cdef bint read_buffer(Reader *reader) except -1:
    if reader.buffers == Py_None or reader.buffer_count >= len(<object>reader.buffers):
        return False
    buffer = (<object>reader.buffers)[reader.buffer_count]
    reader.buffer_count += 1
    if skip_opcode(reader, READONLY_BUFFER):
        buffer = memoryview(buffer).toreadonly()
    return push(reader, Py_NewRef(<PyObject *>buffer))


cdef inline bint read_float(Reader *reader) except -1:
    cdef uint64_t word
    cdef double real
    if not read_number(reader, 8, &word):
        return False
    word = swap_bytes(word)
    memcpy(&real, &word, 8)
    return push(reader, PyFloat_FromDouble(real))


cdef inline bint read_memoize(Reader *reader) except -1:
    if reader.stack.count == reader.base:
        return False
    if reader.memo.count == reader.memo.capacity:
        grow_stack(&reader.memo)
    reader.memo.items[reader.memo.count] = Py_NewRef(reader.stack.items[reader.stack.count - 1])
    reader.memo.count += 1
    return True


cdef inline bint read_reference(Reader *reader, size_t length) noexcept:
    cdef uint64_t index
    return (read_number(reader, length, &index) and index < reader.memo.count
            and push(reader, Py_NewRef(reader.memo.items[index])))


cdef inline bint read_dict(Reader *reader) except -1:
    push(reader, PyDict_New())
    if skip_opcode(reader, MEMOIZE):
        read_memoize(reader)
    return not skip_opcode(reader, MARK) or push_mark(reader, True)


cdef inline bint read_sequence(Reader *reader, bint is_list) except -1:
    cdef size_t count = reader.stack.count - reader.base, i
    if reader.base == 0:
        return False
    cdef PyObject *sequence = PyList_New(count) if is_list else PyTuple_New(count)
    for i in range(count):
        PySequence_Fast_ITEMS(sequence)[i] = reader.stack.items[reader.base + i]
    pop_mark(reader)
    return push(reader, sequence)


cdef bint read_frozenset(Reader *reader) except -1:
    if not read_sequence(reader, False):
        return False
    items = frozenset(<object>reader.stack.items[reader.stack.count - 1])
    drop_items(&reader.stack, reader.stack.count - 1)
    return push(reader, Py_NewRef(<PyObject *>items))


cdef bint read_elements(Reader *reader, bint is_list) except -1:
    cdef PyObject *target = before_mark(reader, 1)
    cdef size_t i
    if target == NULL or not (PyList_CheckExact(target) if is_list else PySet_CheckExact(target)):
        return False
    for i in range(reader.base, reader.stack.count):
        if is_list:
            PyList_Append(target, reader.stack.items[i])
        else:
            PySet_Add(target, reader.stack.items[i])
    drop_items(&reader.stack, reader.base)
    pop_mark(reader)
    return True


cdef inline bint read_pairs(Reader *reader) except -1:
    cdef PyObject *target = before_mark(reader, 1)
    cdef PyObject **items = reader.stack.items
    cdef size_t i = reader.base
    if target == NULL or not PyDict_CheckExact(target) or (reader.stack.count - i) & 1:
        return False
    if reader.at < reader.end and reader.at[0] == BUILD and build_from_pairs(reader, target):
        return True
    while i < reader.stack.count:
        PyDict_SetItem(target, items[i], items[i + 1])
        i += 2
    drop_items(&reader.stack, reader.base)
    pop_mark(reader)
    return True


# ---- classes and instances --------------------------------------------------------------------

cdef inline const char *read_line(Reader *reader, size_t *length) noexcept:
    cdef const char *line = <const char *>reader.at
    cdef const char *end = <const char *>memchr(line, c'\n', reader.end - reader.at)
    length[0] = 0
    if end == NULL or end == line:
        return NULL
    length[0] = end - line
    reader.at += length[0] + 1
    return line


cdef bint is_imported(object name) except -1:
    # Whether the module has run to its end. The import system makes the same test.
    cdef PyObject *found = borrow_item(PyImport_GetModuleDict(), name)
    if found == NULL or not PyModule_Check(found):
        return False
    found = borrow_item(PyModule_GetDict(found), "__spec__")
    if found == NULL:
        return True
    spec = <object>found
    return not (PyObject_GetOptionalAttr(spec, "_initializing", &found) and adopt(found))


cdef bint read_global(Reader *reader) except -1:
    cdef const unsigned char *start = reader.at - 1
    cdef ClassName name
    cdef PyObject *loaded
    if (reader.classes != NULL and reader.end - start > len(GETATTR)
            and memcmp(start, <char *>GETATTR, len(GETATTR)) == 0):  # an enum in an item of a map
        reader.at = start + len(GETATTR)
        resume_collector(reader)
        reader.ran_python = True
        return push(reader, Py_NewRef(<PyObject *>GET_ATTRIBUTE))
    name.module = read_line(reader, &name.module_length)
    name.qualname = read_line(reader, &name.qualname_length)
    if name.module == NULL or name.qualname == NULL:
        return False
    module = name_at(name.module, name.module_length)
    qualname = name_at(name.qualname, name.qualname_length)
    resume_collector(reader)
    reader.ran_python = True
    if reader.find_class != Py_None:
        found = (<object>reader.find_class)(module, qualname)
        return push(reader, Py_NewRef(<PyObject *>found))
    loaded = find_loaded(&name, False) if is_imported(module) else NULL
    if loaded == NULL:  # pickle imports the module, waits for its import, or reports the error
        found = unpickled(HEADER + start[:reader.at - start] + b".", None)
    else:
        found = <object>loaded
        PySys_Audit(b"pickle.find_class", b"OO", <PyObject *>module, <PyObject *>qualname)
    return push(reader, Py_NewRef(<PyObject *>found))


cdef bint read_class_index(Reader *reader) except -1:
    cdef int overflow = 0
    if reader.classes == NULL or reader.stack.count == reader.base:
        return False
    cdef PyObject *number = reader.stack.items[reader.stack.count - 1]
    cdef int64_t index = (PyLong_AsLongLongAndOverflow(number, &overflow)
                          if PyLong_CheckExact(number) else -1)
    if not 0 <= index < Py_SIZE(reader.classes):
        return False
    resume_collector(reader)
    reader.ran_python = True
    drop_items(&reader.stack, reader.stack.count - 1)
    cdef PyObject *kind = PySequence_Fast_ITEMS(reader.classes)[index]
    return read_date(reader, kind) or push(reader, Py_NewRef(kind))


cdef inline bint read_date(Reader *reader, PyObject *kind) except -1:
    # Runs the call of `date` with its four bytes as one step. False if anything else follows.
    cdef const unsigned char *at = reader.at
    if not (reader.end - at >= 9 and at[0] == MARK and at[1] == SHORT_BINBYTES and at[2] == 4
            and 1 <= at[5] <= 12 and at[7] == TUPLE and at[8] == REDUCE and PyType_Check(kind)
            and (<Class *>kind).tp_flags & Py_TPFLAGS_IMMUTABLETYPE
            and form_of_c_type(<Class *>kind) == DATE):
        return False
    reader.at += 9
    return push(reader, create_date(kind, at + 3))


cdef PyObject *find_member(PyObject *kind, PyObject *arguments) noexcept:
    # The result of calling an enum with the value of a known member. Borrowed, or NULL.
    if Py_TYPE(kind) == &PyType_Type or not PyType_Check(kind) or Py_SIZE(arguments) != 1:
        return NULL
    cdef PyObject *value = PySequence_Fast_ITEMS(arguments)[0]
    cdef PyObject *members = borrow_attribute(<Class *>kind, "_value2member_map_")
    if (members == NULL or not PyDict_CheckExact(members)
            or not (PyLong_CheckExact(value) or PyUnicode_CheckExact(value))
            or not is_function(borrow_attribute(<Class *>kind, "__new__"), b"enum", b"Enum.__new__")
            or not is_function(borrow_attribute(Py_TYPE(kind), "__call__"), b"enum",
                               b"EnumType.__call__")):
        return NULL
    value = borrow_item(members, <object>value)
    PyErr_Clear()  # the call raises it again
    return value


cdef object call_function(object function, tuple arguments):
    # `Counter(a_dict)` is a copy of the dict, but checks its argument's type in Python first.
    cdef Class *kind = <Class *><PyObject *>function
    cdef PyObject *init
    if (type(function) is type and kind.tp_flags & Py_TPFLAGS_DICT_SUBCLASS and len(arguments) == 1
            and type(arguments[0]) is dict):
        init = borrow_attribute(kind, "__init__")
        if (is_function(init, b"collections", b"Counter.__init__") and is_counter(kind, init)
                and is_function(borrow_attribute(kind, "update"), b"collections",
                                b"Counter.update")):
            counter = adopt(kind.tp_new(kind, <PyObject *>arguments, NULL))
            PyDict_Update(counter, arguments[0])
            return counter
    return function(*arguments)


cdef bint read_call(Reader *reader, bint is_new) except -1:
    if reader.stack.count - reader.base < 2:
        return False
    cdef PyObject *function = reader.stack.items[reader.stack.count - 2]
    cdef PyObject *arguments = reader.stack.items[reader.stack.count - 1]
    cdef PyObject *result
    if not PyTuple_CheckExact(arguments):
        return False
    if is_new:
        if not PyType_Check(function) or (<Class *>function).tp_new == NULL:
            return False
        result = (<Class *>function).tp_new(<Class *>function, arguments, NULL)
    else:
        result = find_member(function, arguments)
        value = <object>result if result != NULL else call_function(
            <object>function, <tuple>arguments)
        result = Py_NewRef(<PyObject *>value)
    drop_items(&reader.stack, reader.stack.count - 2)
    return push(reader, result)


cdef inline bint has_plain_lookup(Class *kind) noexcept:
    # Whether the class alone decides if a new instance has `__setstate__`.
    return (kind.tp_getattro == PyBaseObject_Type.tp_getattro
            and kind.tp_new == PyBaseObject_Type.tp_new)


cdef inline int store_attribute(object attributes, PyObject **name, PyObject *value) except -1:
    # `name` points to an owned reference.
    if PyUnicode_CheckExact(name[0]) and not PyUnicode_CHECK_INTERNED(name[0]):
        intern_name(name)
    if type(attributes) is dict:
        return PyDict_SetItem(<PyObject *>attributes, name[0], value)
    attributes[<object>name[0]] = <object>value
    return 0


cdef bint build_from_pairs(Reader *reader, PyObject *state) except -1:
    # Runs SETITEMS and BUILD as one step, without filling the dict. False if that could differ.
    cdef PyObject *instance = before_mark(reader, 2)
    cdef PyObject **items = reader.stack.items
    cdef size_t i = reader.base
    if (instance == NULL or Py_REFCNT(state) != 1 or PyDict_GET_SIZE(state)
            or not has_plain_lookup(Py_TYPE(instance))):
        return False
    cdef PyObject *setstate = borrow_attribute(Py_TYPE(instance), "__setstate__")
    cdef PyObject *safety
    if setstate == NULL and Py_TYPE(instance).tp_dictoffset:
        attributes = (<object>instance).__dict__
        while i < reader.stack.count:
            store_attribute(attributes, &items[i], items[i + 1])
            i += 2
    elif (reader.stack.count - i == 2 and is_function(setstate, b"uuid", b"UUID.__setstate__")
          and PyUnicode_CheckExact(items[i]) and <str>items[i] == "int"):
        safety = unknown_safety(setstate)
        if safety == NULL:
            return False
        PyObject_GenericSetAttr(<object>instance, "is_safe", <object>safety)
        PyObject_GenericSetAttr(<object>instance, "int", <object>items[i + 1])
    else:
        return False
    drop_items(&reader.stack, reader.base)
    pop_mark(reader)
    drop_items(&reader.stack, reader.stack.count - 1)
    reader.at += 1
    return True


cdef bint build_from_fields(object instance, PyObject *setstate, list values) except -1:
    # The `__setstate__` of a frozen dataclass with slots. False if the class has another one.
    cdef PyObject *found
    cdef PyObject *name
    cdef Py_ssize_t at = 0
    if not is_function(setstate, b"dataclasses", b"_dataclass_setstate"):
        return False
    found = dataclass_fields(Py_TYPE(<PyObject *>instance), setstate)
    if found == NULL:
        return False
    fields, method = <object>found, <object>setstate  # a descriptor could change the class
    for value in values:
        if next_field(<PyObject *>fields, &at, &name, <PyObject *>method):
            PyObject_GenericSetAttr(instance, <object>name, value)
    return True


cdef bint read_build(Reader *reader) except -1:
    if reader.stack.count - reader.base < 2 or not reader.ran_python:
        return False
    instance = <object>reader.stack.items[reader.stack.count - 2]
    state, slots = <object>reader.stack.items[reader.stack.count - 1], None
    drop_items(&reader.stack, reader.stack.count - 1)
    cdef PyObject *setstate = borrow_attribute(Py_TYPE(<PyObject *>instance), "__setstate__")
    cdef bint is_plain = has_plain_lookup(Py_TYPE(<PyObject *>instance))
    cdef PyObject *name
    if is_plain and type(state) is list and build_from_fields(instance, setstate, state):
        return True
    if setstate != NULL or not is_plain and hasattr(instance, "__setstate__"):
        instance.__setstate__(state)
        return True
    if type(state) is tuple and len(<tuple>state) == 2:
        state, slots = <tuple>state
        if type(slots) is not dict:
            return False
    if state is not None:
        if type(state) is not dict:
            return False
        attributes = instance.__dict__
        for key, value in (<dict>state).items():
            name = Py_NewRef(<PyObject *>key)
            try:
                store_attribute(attributes, &name, <PyObject *>value)
            finally:
                Py_DECREF(name)
    if slots is not None:
        for key, value in (<dict>slots).items():
            setattr(instance, key, value)
    return True


# ---- the loop ---------------------------------------------------------------------------------

cdef bint read_rare_opcode(Reader *reader, unsigned char opcode) except -1:
    if opcode == GLOBAL:
        return read_global(reader)
    elif opcode == BINPERSID:
        return read_class_index(reader)
    elif opcode == NEWOBJ or opcode == REDUCE:
        return read_call(reader, opcode == NEWOBJ)
    elif opcode == BUILD:
        return read_build(reader)
    elif opcode == EMPTY_TUPLE:
        return push(reader, PyTuple_New(0))
    elif opcode == EMPTY_LIST:
        return push(reader, PyList_New(0))
    elif opcode == EMPTY_SET:
        return push(reader, PySet_New(NULL))
    elif opcode == APPENDS or opcode == ADDITEMS:
        return read_elements(reader, opcode == APPENDS)
    elif opcode == FROZENSET:
        return read_frozenset(reader)
    elif opcode == BINUNICODE or opcode == BINBYTES:
        return read_sized(reader, opcode, 4)
    elif opcode == SHORT_BINBYTES:
        return read_sized(reader, BINBYTES, 1)
    elif opcode == LONG1:
        return read_sized(reader, LONG1, 1)
    elif opcode == NEXT_BUFFER:
        return read_buffer(reader)
    elif opcode == BYTEARRAY8:
        return read_sized(reader, BYTEARRAY8, 8)
    return opcode == LONG_BINGET and read_reference(reader, 4)


cdef bint read_opcodes(Reader *reader) except -1:
    # After success, the stack holds only the value.
    cdef unsigned char opcode
    cdef uint64_t word
    cdef bint ok = True
    while ok and reader.at < reader.end:
        if reader.stack.count + 2 > reader.stack.capacity:  # the most that one step pushes
            grow_stack(&reader.stack)
        opcode = reader.at[0]
        reader.at += 1
        if opcode == SHORT_BINUNICODE:
            ok = read_sized(reader, BINUNICODE, 1)
            if ok and skip_opcode(reader, MEMOIZE):
                read_memoize(reader)
        elif opcode == BINGET:
            ok = read_reference(reader, 1)
        elif opcode == MEMOIZE:
            ok = read_memoize(reader)
        elif opcode == BININT1:
            ok = read_number(reader, 1, &word) and push(reader, PyLong_FromLongLong(word))
        elif opcode == BININT2:
            ok = read_number(reader, 2, &word) and push(reader, PyLong_FromLongLong(word))
        elif opcode == BININT:
            ok = read_number(reader, 4, &word) and push(reader, PyLong_FromLongLong(<int32_t>word))
        elif opcode == BINFLOAT:
            ok = read_float(reader)
        elif opcode == NONE:
            push(reader, Py_NewRef(Py_None))
        elif opcode == NEWTRUE or opcode == NEWFALSE:
            push(reader, Py_NewRef(Py_True if opcode == NEWTRUE else Py_False))
        elif opcode == MARK:
            push_mark(reader, False)
        elif opcode == EMPTY_DICT:
            ok = read_dict(reader)
        elif opcode == SETITEMS:
            ok = read_pairs(reader)
        elif opcode == LIST:
            ok = read_sequence(reader, True)
        elif opcode == TUPLE:
            ok = read_sequence(reader, False)
        else:
            ok = read_rare_opcode(reader, opcode)
    return ok and reader.base == 0 and reader.stack.count == 1
