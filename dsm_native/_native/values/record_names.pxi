# Part of record_codec.pyx: creates strings, caches the short ones that recur, and resolves the
# names of classes. Nothing here runs Python code.

cdef extern from *:
    """
    #define dsm__used_names(function) (((PyCodeObject *)PyFunction_GET_CODE(function))->co_names)
    #define dsm__is_descriptor(value) (Py_TYPE(value)->tp_descr_get != NULL)
    """
    PyObject *used_names "dsm__used_names"(PyObject *function)
    bint is_descriptor "dsm__is_descriptor"(PyObject *value)
    bint PyModule_CheckExact(PyObject *value)

cdef enum:
    NAME_CACHE_BITS = 10
    NAME_BYTES_MAX = 64

# ASCII dict keys and class names that were seen before. Reusing one saves its allocation and its
# hash. Without the GIL, it holds only the names of attributes and classes. Those are interned,
# which makes them immortal there.
cdef PyObject *name_cache[1 << NAME_CACHE_BITS]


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


cdef inline PyObject *create_text(const unsigned char *data, size_t length) except NULL:
    cdef PyObject *text
    if length < 2 or not is_ascii(data, length):
        return PyUnicode_DecodeUTF8(<const char *>data, <Py_ssize_t>length, NULL)
    text = PyUnicode_New(<Py_ssize_t>length, 127)
    copy_bytes(<unsigned char *>PyUnicode_DATA(text), data, length)
    return text


cdef inline PyObject **name_entry(uint64_t folded, size_t length) noexcept:
    return &name_cache[(folded + length) * <uint64_t>0x9E3779B97F4A7C15ULL >> 64 - NAME_CACHE_BITS]


cdef inline PyObject *create_name(const unsigned char *data, size_t length) except NULL:
    # As create_text, for a string that is likely to recur.
    if length == 0 or length > NAME_BYTES_MAX:
        return create_text(data, length)
    cdef uint64_t folded = fold_bytes(data, length)
    cdef PyObject **entry = name_entry(folded, length)
    cdef PyObject *name = entry[0]
    if name != NULL and <size_t>PyUnicode_GET_LENGTH(name) == length:
        if (fold_bytes(<const unsigned char *>PyUnicode_DATA(name), length) == folded
                if length <= 8 else memcmp(PyUnicode_DATA(name), data, length) == 0):
            return Py_NewRef(name)
    name = create_text(data, length)
    if HAS_GIL and PyUnicode_IS_COMPACT_ASCII(name):
        Py_XDECREF(entry[0])
        entry[0] = Py_NewRef(name)
    return name


cdef void intern_name(PyObject **name) noexcept:
    # Also caches the interned string, so that the next instance needs no lookup for it.
    cdef size_t length = <size_t>PyUnicode_GET_LENGTH(name[0])
    cdef PyObject **entry
    PyUnicode_InternInPlace(name)
    if (0 < length <= NAME_BYTES_MAX and PyUnicode_IS_COMPACT_ASCII(name[0])
            and (HAS_GIL or is_immortal(name[0]))):
        entry = name_entry(fold_bytes(<unsigned char *>PyUnicode_DATA(name[0]), length), length)
        Py_XDECREF(entry[0])
        publish(<void **>entry, Py_NewRef(name[0]))


cdef inline object adopt(PyObject *new_reference):
    value = <object>new_reference
    Py_DECREF(new_reference)
    return value


cdef inline object name_at(const char *data, size_t length):
    cdef PyObject *name = create_name(<const unsigned char *>data, length)
    if not (HAS_GIL or is_immortal(name)):
        intern_name(&name)
    return adopt(name)


cdef inline bint is_ascii_text(PyObject *text) noexcept:
    return text != NULL and PyUnicode_CheckExact(text) and PyUnicode_IS_COMPACT_ASCII(text)


cdef bint is_function(PyObject *function, const char *module, const char *qualname) noexcept:
    # Whether this is the named function of the standard library. Its code and globals identify it,
    # because a wrapper may copy its attributes.
    if (function == NULL or not PyFunction_Check(function)
            or PyUnicode_CompareWithASCIIString(function_qualname(function), qualname)):
        return False
    cdef PyObject *home = borrow_item(PyFunction_GET_GLOBALS(function), "__name__")
    return is_ascii_text(home) and strcmp(<char *>PyUnicode_DATA(home), module) == 0


cdef bint uses_names(PyObject *function, tuple names) noexcept:
    # Whether the function uses exactly these globals and attributes. This distinguishes the bodies
    # that a function has had in different releases of Python. Both sides are interned.
    cdef PyObject *used = used_names(function)
    return Py_SIZE(used) == Py_SIZE(<PyObject *>names) and memcmp(
        PySequence_Fast_ITEMS(used), PySequence_Fast_ITEMS(<PyObject *>names),
        Py_SIZE(used) * sizeof(PyObject *)) == 0


cdef PyObject *find_nested(PyObject *owner, object name) noexcept:
    # An attribute of a class, unless its metaclass or a descriptor has a say. Borrowed, or NULL.
    if (owner == NULL or not PyType_Check(owner) or class_attribute(Py_TYPE(owner), name) != NULL
            or Py_TYPE(owner).tp_getattro != PyType_Type.tp_getattro):
        return NULL
    cdef PyObject *found = borrow_attribute(<Class *>owner, name)
    return NULL if found == NULL or is_descriptor(found) else found


cdef PyObject *find_loaded(const ClassName *name, bint if_published) except? NULL:
    # The object with this name if its module is imported and stores it, else NULL. Borrowed.
    cdef const char *part = name.qualname
    cdef const char *end = part + name.qualname_length
    cdef const char *dot = <const char *>memchr(part, c'.', name.qualname_length)
    cdef PyObject *found = borrow_item(PyImport_GetModuleDict(),
                                       name_at(name.module, name.module_length))
    if found == NULL or not PyModule_CheckExact(found):  # a subclass may compute attributes
        return NULL
    top_name = name_at(part, (dot if dot != NULL else end) - part)
    found = borrow_item(PyModule_GetDict(found), top_name)
    if if_published and not is_published(top_name, found):
        return NULL
    while dot != NULL:
        part = dot + 1
        dot = <const char *>memchr(part, c'.', end - part)
        found = find_nested(found, name_at(part, (dot if dot != NULL else end) - part))
    return found


cdef bint name_class(PyObject *kind, ClassName *name) except -1:
    return find_class_name(kind, name, True)


cdef bint find_class_name(PyObject *kind, ClassName *name, bint for_nodes) except -1:
    cdef const char *full_name = (<Class *>kind).tp_name
    cdef const char *dot
    if (<Class *>kind).tp_flags & Py_TPFLAGS_IMMUTABLETYPE:  # defined in C
        dot = strrchr(full_name, c'.')
        if dot == NULL:
            name.module, name.module_length, name.qualname = b"builtins", 8, full_name
        else:
            name.module, name.module_length, name.qualname = full_name, dot - full_name, dot + 1
        name.qualname_length = strlen(name.qualname)
        return find_loaded(name, False) == kind
    return name_definition(kind, borrow_item((<Class *>kind).tp_dict, "__module__"),
                           class_qualname(<Class *>kind), name, for_nodes)


cdef bint name_definition(PyObject *definition, PyObject *module, PyObject *qualname,
                          ClassName *name, bint for_nodes) except -1:
    # Nodes know only those names of the script that have been published.
    if not is_ascii_text(module) or not is_ascii_text(qualname):
        return False
    name.module = <const char *>PyUnicode_DATA(module)
    name.module_length = PyUnicode_GET_LENGTH(module)
    name.qualname = <const char *>PyUnicode_DATA(qualname)
    name.qualname_length = PyUnicode_GET_LENGTH(qualname)
    return find_loaded(name, for_nodes and (strcmp(name.module, b"__main__") == 0 or strcmp(
        name.module, b"__mp_main__") == 0)) == definition
