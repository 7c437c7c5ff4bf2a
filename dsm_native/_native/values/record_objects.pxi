# Part of record_codec.pyx: writes classes and their instances as pickle's reduce protocol would.
#
# A class qualifies if each method that pickle would call is `object`'s, or one of the standard
# library's that this file reproduces. Each call checks that again, so a changed class or a new
# entry of `copyreg` takes effect at once.

cdef extern from *:
    """
    #include "datetime.h"
    #define dsm__date_bytes(date) ((void)PyDateTimeAPI, ((PyDateTime_Date *)(date))->data)
    static PyObject *dsm__create_date(PyObject *kind, const unsigned char *data) {
      PyObject *date = ((PyTypeObject *)kind)->tp_alloc((PyTypeObject *)kind, 0);
      if (!date) return NULL;
      ((PyDateTime_Date *)date)->hashcode = -1;
      memcpy(dsm__date_bytes(date), data, 4);
      return date;
    }
    """
    PyObject *create_date "dsm__create_date"(PyObject *kind, const unsigned char *data) except NULL
    const unsigned char *date_bytes "dsm__date_bytes"(PyObject *date)

cdef dict dispatch_table = copyreg.dispatch_table
cdef object NEW_OBJECT = copyreg.__newobj__, GET_ATTRIBUTE = builtins.getattr
cdef bytes GETATTR = b"cbuiltins\ngetattr\n", UTC = b"cdatetime\ntimezone.utc\n"


cdef inline bint is_unregistered(Class *kind) noexcept:
    # Whether `copyreg` has no reducer for the class. A metaclass could hash it in Python.
    return (Py_TYPE(<PyObject *>kind).tp_hash == PyType_Type.tp_hash
            and PyDict_GetItemWithError(<PyObject *>dispatch_table, <object><PyObject *>kind)
            == NULL)


cdef inline bint inherits_default(Class *kind, str name) noexcept:
    return class_attribute(kind, name) == class_attribute(&PyBaseObject_Type, name)


cdef inline bint is_slot(Class *kind, PyObject *name) noexcept:
    if not PyUnicode_CheckExact(name):
        return False
    cdef PyObject *descriptor = borrow_attribute(kind, <object>name)
    return descriptor != NULL and Py_TYPE(descriptor) == &PyMemberDescr_Type


cdef bint next_field(PyObject *fields, Py_ssize_t *at, PyObject **name, PyObject *method) except -1:
    # Iterates as `dataclasses.fields`, which omits class variables. `method` is from that module.
    cdef PyObject *real = borrow_item(PyFunction_GET_GLOBALS(method), "_FIELD")
    cdef PyObject *field
    while PyDict_Next(fields, at, name, &field):
        field_type = (<object>field)._field_type
        if <PyObject *>field_type == real:
            return True
    return False


cdef bint has_field_types(PyObject *field_class, PyObject *method) noexcept:
    # Whether `dataclasses` has the private names that `next_field` reads (upstream.py).
    return (field_class != NULL and PyType_Check(field_class)
            and borrow_attribute(<Class *>field_class, "_field_type") != NULL
            and borrow_item(PyFunction_GET_GLOBALS(method), "_FIELD") != NULL)


cdef PyObject *dataclass_fields(Class *kind, PyObject *method) noexcept:
    # The fields of a dataclass, if they are ordinary `Field` objects. Else NULL.
    cdef PyObject *fields = borrow_attribute(kind, "__dataclass_fields__")
    cdef PyObject *ordinary = borrow_item(PyFunction_GET_GLOBALS(method), "Field")
    cdef PyObject *field
    cdef Py_ssize_t at = 0
    if fields == NULL or not PyDict_CheckExact(fields) or not has_field_types(ordinary, method):
        return NULL
    while PyDict_Next(fields, &at, NULL, &field):
        if <PyObject *>Py_TYPE(field) != ordinary:
            return NULL
    return fields


# ---- plans ------------------------------------------------------------------------------------

cdef Form form_of_c_type(Class *kind) noexcept:
    cdef const char *name = kind.tp_name
    if strcmp(name, b"datetime.date") == 0:
        return DATE
    if strncmp(name, b"numpy.", 6) == 0:
        return form_of_numpy_type(kind)
    if strcmp(name, b"builtin_function_or_method") == 0:
        return BUILTIN
    if strcmp(name, b"datetime.datetime") == 0 or strcmp(name, b"datetime.time") == 0:
        return REDUCED_WITH_FOLD
    if (strcmp(name, b"decimal.Decimal") == 0 or strcmp(name, b"datetime.timedelta") == 0
            or strcmp(name, b"range") == 0):
        return REDUCED
    if strcmp(name, b"datetime.timezone") == 0:
        return TIMEZONE
    if strcmp(name, b"zoneinfo.ZoneInfo") == 0 and borrow_attribute(kind, "_unpickle") != NULL:
        return ZONE_INFO
    return UNSUPPORTED


cdef Form form_with_getstate(Class *kind, PyObject *getstate, PyObject **names) noexcept:
    if kind.tp_dictoffset:  # an instance could override the method
        return UNSUPPORTED
    if is_function(getstate, b"uuid", b"UUID.__getstate__"):
        return UUID if is_slot(kind, <PyObject *>"int") and is_slot(
            kind, <PyObject *>"is_safe") else UNSUPPORTED
    if is_function(getstate, b"dataclasses", b"_dataclass_getstate"):
        names[0] = dataclass_fields(kind, getstate)
        return UNSUPPORTED if names[0] == NULL else FROZEN_SLOTS
    return UNSUPPORTED


cdef inline bint is_counter(Class *kind, PyObject *method) noexcept:
    # Whether this is `collections.Counter` itself. `method` is from that module.
    return (<PyObject *>kind == borrow_item(PyFunction_GET_GLOBALS(method), "Counter")
            and kind.tp_base == <Class *><PyObject *>dict)


cdef Form form_of_member(Class *kind, PyObject *reducer) noexcept:
    # Early releases of Python 3.11 pickle a member by its name.
    if (not is_function(reducer, b"enum", b"Enum.__reduce_ex__")
            or class_attribute(kind, "_value_") != NULL or class_attribute(kind, "_name_") != NULL):
        return UNSUPPORTED
    if uses_names(reducer, ("__class__", "_value_")):
        return MEMBER_BY_VALUE
    if uses_names(reducer, ("getattr", "__class__", "_name_")):
        return MEMBER_BY_NAME
    return UNSUPPORTED


cdef Form form_of(Class *kind, PyObject **names) noexcept:
    cdef PyObject *method
    cdef Py_ssize_t i, words
    if not is_unregistered(kind):
        return UNSUPPORTED
    if kind.tp_flags & Py_TPFLAGS_IMMUTABLETYPE:
        return form_of_c_type(kind)
    if kind.tp_getattro != PyBaseObject_Type.tp_getattro or not inherits_default(kind, "__class__"):
        return UNSUPPORTED
    if not inherits_default(kind, "__reduce_ex__"):
        return form_of_member(kind, borrow_attribute(kind, "__reduce_ex__"))
    if not inherits_default(kind, "__reduce__"):
        method = borrow_attribute(kind, "__reduce__")
        return COUNTER if (is_function(method, b"collections", b"Counter.__reduce__")
                           and uses_names(method, ("__class__", "dict"))
                           and is_counter(kind, method)) else UNSUPPORTED
    if (kind.tp_new == NULL or kind.tp_flags & (Py_TPFLAGS_LIST_SUBCLASS | Py_TPFLAGS_DICT_SUBCLASS)
            or class_attribute(kind, "__getnewargs_ex__") != NULL):
        return UNSUPPORTED
    method = borrow_attribute(kind, "__getnewargs__")
    if not inherits_default(kind, "__getstate__"):
        return UNSUPPORTED if method != NULL else form_with_getstate(
            kind, borrow_attribute(kind, "__getstate__"), names)
    # `copyreg` stores this list when pickle handles the first instance.
    names[0] = borrow_item(kind.tp_dict, "__slotnames__")
    if names[0] == NULL or not PyList_CheckExact(names[0]):
        return UNSUPPORTED
    for i in range(Py_SIZE(names[0])):
        if not is_slot(kind, PySequence_Fast_ITEMS(names[0])[i]):
            return UNSUPPORTED
    if method != NULL:
        return NAMED_TUPLE if (
            kind.tp_flags & Py_TPFLAGS_TUPLE_SUBCLASS and kind.tp_iter == PyTuple_Type.tp_iter
            and is_function(method, b"collections", b"namedtuple.<locals>.__getnewargs__")
        ) else UNSUPPORTED
    # Any further bytes of an instance are the state of a base class in C, which pickle refuses.
    words = Py_SIZE(names[0]) + (kind.tp_dictoffset > 0) + (kind.tp_weaklistoffset > 0)
    if kind.tp_itemsize or kind.tp_basicsize > PyBaseObject_Type.tp_basicsize + 8 * words:
        return UNSUPPORTED
    return ATTRIBUTES


cdef inline PyObject *find_reducer(Writer *writer, Class *kind) noexcept:
    # The class's reducer in `ForkingPickler`, or NULL. `is_unregistered` refuses other metaclasses.
    if writer.options.reducers == NULL or Py_TYPE(<PyObject *>kind).tp_hash != PyType_Type.tp_hash:
        return NULL
    return borrow_item(writer.options.reducers, <object><PyObject *>kind)


cdef Form form_with_reducer(Class *kind, PyObject *reducer) noexcept:
    if not kind.tp_flags & Py_TPFLAGS_IMMUTABLETYPE:
        return UNSUPPORTED
    if strcmp(kind.tp_name, b"method") == 0 and is_function(
            reducer, b"multiprocessing.reduction", b"_reduce_method") and uses_names(
            reducer, ("__self__", "getattr", "__class__", "__func__", "__name__")):
        return METHOD
    if strcmp(kind.tp_name, b"functools.partial") == 0 and is_function(
            reducer, b"multiprocessing.reduction", b"_reduce_partial") and uses_names(
            reducer, ("_rebuild_partial", "func", "args", "keywords")):
        return PARTIAL
    return UNSUPPORTED


cdef inline Plan plan_of(Writer *writer, Class *kind) noexcept:
    cdef size_t i
    for i in range(min(writer.plan_count, <size_t>PLANS)):
        if writer.plans[i].kind == kind:
            return writer.plans[i]
    cdef Plan *plan = &writer.plans[writer.plan_count % PLANS]
    writer.plan_count += 1
    plan.kind = kind
    plan.names = find_reducer(writer, kind)
    if is_function(plan.names, b"dsm_native._values.arrays.sent_copies", b"reduce_array"):
        plan.names = NULL  # `write_array` leaves only the arrays that it protects to that reducer
    plan.form = (form_of(kind, &plan.names) if plan.names == NULL
                 else form_with_reducer(kind, plan.names))
    return plan[0]


cdef inline bint is_unsupported_instance(Writer *writer, PyObject *value) noexcept:
    # Spares a value that obviously needs pickle the setup of a memo. Built-in types have no dot.
    if PyType_Check(value):
        return False
    return (strchr(Py_TYPE(value).tp_name, c'.') != NULL
            or Py_TYPE(value).tp_flags & Py_TPFLAGS_HEAPTYPE
            ) and plan_of(writer, Py_TYPE(value)).form == UNSUPPORTED


# ---- writing ----------------------------------------------------------------------------------

cdef inline bint write_line(Writer *writer, const char *text, size_t length) except -1:
    return (memchr(text, c'\n', length) == NULL and write_raw(writer, text, length)
            and write_opcode(writer, c'\n'))


cdef bint write_global(Writer *writer, PyObject *definition, const ClassName *name) except -1:
    if writer.has_global:  # pickle writes the name of a module once
        writer.excess += max(<Py_ssize_t>name.module_length - 3, 0)
    writer.has_global = True
    return (write_opcode(writer, GLOBAL) and write_line(writer, name.module, name.module_length)
            and write_line(writer, name.qualname, name.qualname_length)
            and write_memoize(writer, memo_entry(writer, definition)))


cdef inline Py_ssize_t find_index(Writer *writer, PyObject *value) noexcept:
    cdef Py_ssize_t index
    for index in range(min(Py_SIZE(writer.options.classes), 256)):
        if PySequence_Fast_ITEMS(writer.options.classes)[index] == value:
            return index
    return -1


cdef bint write_class_index(Writer *writer, PyObject *kind) except -1:
    cdef Py_ssize_t index = find_index(writer, kind)
    if index >= 0:
        return write_number(writer, BININT1, index, 1) and write_created(writer, BINPERSID, kind)
    if writer.options.named == NULL or Py_SIZE(writer.options.classes) >= 256:
        return False
    PyList_Append(writer.options.classes, kind)
    return write_class_index(writer, kind)


cdef bint write_class(Writer *writer, PyObject *kind) except -1:
    cdef ClassName name
    if writer.options.classes != NULL and writer.options.named == NULL:
        return write_class_index(writer, kind)
    if Py_TYPE(kind) != &PyType_Type and not (
            is_unregistered(Py_TYPE(kind)) and find_reducer(writer, Py_TYPE(kind)) == NULL):
        return False
    if writer.options.named == NULL:
        return (find_class_name(kind, &name, not writer.options.protocol)
                and write_global(writer, kind, &name))
    if not find_class_name(kind, &name, False) or strstr(name.module, b"main__") != NULL:
        return write_class_index(writer, kind)
    PyList_Append(writer.options.named, kind)
    return write_global(writer, kind, &name)


cdef bint write_function(Writer *writer, PyObject *function) except -1:
    # Methods are left to pickle, because finding one involves descriptors.
    cdef ClassName name
    return (name_definition(function, PyFunction_GET_MODULE(function), function_label(function),
                            &name, not writer.options.protocol)
            and memchr(name.qualname, c'.', name.qualname_length) == NULL
            and write_global(writer, function, &name))


cdef PyObject *stored_attribute(PyObject *instance, object name) except? NULL:
    # A borrowed value of a slot or of the instance's dict, or NULL if it is not set.
    try:
        value = PyObject_GenericGetAttr(<object>instance, name)
    except AttributeError:
        return NULL
    return retain(<PyObject *>value)


cdef bint may_override_methods(PyObject *attributes) noexcept:
    # pickle looks up `__reduce_ex__`, `__reduce__` and `__getstate__` in the instance first.
    cdef Py_ssize_t at = 0
    cdef PyObject *name
    if not PyDict_CheckExact(attributes):
        return True
    while PyDict_Next(attributes, &at, &name, NULL):
        if not PyUnicode_CheckExact(name) or (
                PyUnicode_GET_LENGTH(name) >= 10 and memcmp(PyUnicode_DATA(name), b"__", 2) == 0):
            return True
    return False


cdef bint write_slots(Writer *writer, PyObject *instance, PyObject *names, int depth) except -1:
    cdef PyObject *name
    cdef PyObject *value
    cdef Py_ssize_t i
    if not write_number(writer, EMPTY_DICT, MARK, 1):
        return False
    for i in range(Py_SIZE(names)):
        name = PySequence_Fast_ITEMS(names)[i]
        value = stored_attribute(instance, <object>name)
        if Py_REFCNT(name) == 1:  # a mangled name, which each instance repeats
            writer.excess += PyUnicode_GET_LENGTH(name) + 1
        if value != NULL and not (write_value(writer, name, depth)
                                  and write_value(writer, value, depth)):
            return False
    return write_opcode(writer, SETITEMS)


cdef bint write_state(Writer *writer, PyObject *instance, PyObject *names, int depth) except -1:
    # As `object.__getstate__`: nothing, the dict, or a pair of the dict and the slots.
    cdef PyObject *state = Py_None
    cdef Py_ssize_t i
    if Py_TYPE(instance).tp_dictoffset:
        attributes = PyObject_GenericGetDict(<object>instance, NULL)
        with cython.critical_section(attributes):
            if may_override_methods(<PyObject *>attributes):
                return False
        if PyDict_GET_SIZE(<PyObject *>attributes):
            state = retain(<PyObject *>attributes)
        attributes = None
    for i in range(Py_SIZE(names)):
        if stored_attribute(instance, <object>PySequence_Fast_ITEMS(names)[i]) != NULL:
            return (write_opcode(writer, MARK) and write_value(writer, state, depth)
                    and write_slots(writer, instance, names, depth)
                    and write_number(writer, TUPLE, BUILD, 1))
    return state == Py_None or write_value(writer, state, depth) and write_opcode(writer, BUILD)


cdef bint write_fields(Writer *writer, PyObject *instance, PyObject *fields, int depth) except -1:
    # The state of a frozen dataclass with slots is the list of its fields' values.
    cdef PyObject *getstate = borrow_attribute(Py_TYPE(instance), "__getstate__")
    cdef PyObject *name
    cdef PyObject *value
    cdef Py_ssize_t at = 0
    if not write_opcode(writer, MARK):
        return False
    while next_field(fields, &at, &name, getstate):
        if not is_slot(Py_TYPE(instance), name):
            return False
        value = stored_attribute(instance, <object>name)
        if value == NULL or not write_value(writer, value, depth):
            return False
    return write_number(writer, LIST, BUILD, 1)


cdef PyObject *unknown_safety(PyObject *method) noexcept:
    # `SafeUUID.unknown`, found through a method of `UUID`. Borrowed, or NULL.
    cdef PyObject *found = borrow_item(PyFunction_GET_GLOBALS(method), "SafeUUID")
    if found == NULL or not PyType_Check(found):
        return NULL
    found = borrow_attribute(<Class *>found, "_member_map_")
    return NULL if found == NULL else borrow_item(found, "unknown")


cdef bint write_uuid_state(Writer *writer, PyObject *instance, int depth) except -1:
    cdef PyObject *number = stored_attribute(instance, "int")
    cdef PyObject *safety = stored_attribute(instance, "is_safe")
    writer.excess += 3  # pickle writes the key once
    return (number != NULL and safety != NULL
            and safety == unknown_safety(borrow_attribute(Py_TYPE(instance), "__getstate__"))
            and write_number(writer, EMPTY_DICT, MARK, 1)
            and write_text(writer, <PyObject *>"int") and write_value(writer, number, depth)
            and write_number(writer, SETITEMS, BUILD, 1))


cdef bint write_getattr(Writer *writer, PyObject *owner, PyObject *name, PyObject *shared,
                        int depth) except -1:
    writer.excess += len(GETATTR)
    return (owner != NULL and name != NULL and write_raw(writer, <char *>GETATTR, len(GETATTR))
            and write_opcode(writer, MARK) and write_value(writer, owner, depth)
            and write_item(writer, name, depth, False) and write_opcode(writer, TUPLE)
            and write_created(writer, REDUCE, shared))


cdef bint write_call(Writer *writer, object value, Form form, PyObject *shared,
                     int depth) except -1:
    # For types in C whose reduction is a call. Each argument is new, or is owned by the value.
    cdef PyObject *kind = <PyObject *>Py_TYPE(<PyObject *>value)
    cdef ClassName name
    if form == TIMEZONE and <PyObject *>value == class_attribute(<Class *>kind, "utc"):
        # Its reduction returns this singleton too, but takes two calls.
        writer.excess += 6
        return (name_class(kind, &name) and write_raw(writer, <char *>UTC, len(UTC))
                and write_memoize(writer, memo_entry(writer, <PyObject *>value)))
    if form == ZONE_INFO:
        try:
            arguments = value.__reduce__()[1]
        except Exception:  # it was read from a file; pickle reports that
            return False
        if not write_getattr(writer, kind, <PyObject *>"_unpickle", NULL, depth):
            return False
    else:
        if form == TIMEZONE:
            arguments = value.__getinitargs__()
        else:
            arguments = (value.__reduce__() if form == REDUCED else value.__reduce_ex__(5))[1]
        if not write_value(writer, kind, depth):
            return False
    return (write_tuple(writer, <PyObject *>arguments, NULL, depth)
            and write_created(writer, REDUCE, shared))


cdef bint write_callable(Writer *writer, PyObject *value, Plan plan, PyObject *shared,
                         int depth) except -1:
    # The callables other than functions that a pool sends with each chunk.
    cdef ClassName name
    cdef PyObject *part
    if plan.form == BUILTIN:
        owner, label = (<object>value).__self__, (<object>value).__name__
        return (PyModule_Check(<PyObject *>owner)
                and name_definition(value, stored_attribute(value, "__module__"),
                                    <PyObject *>label, &name, False)
                and write_global(writer, value, &name))
    if plan.form == METHOD:
        part = stored_attribute(value, "__func__")
        return PyFunction_Check(part) and write_getattr(
            writer, stored_attribute(value, "__self__"), stored_attribute(part, "__name__"),
            shared, depth)
    part = borrow_item(PyFunction_GET_GLOBALS(plan.names), "_rebuild_partial")
    writer.excess += 24  # each one repeats that name
    return (part != NULL and write_value(writer, part, depth) and write_opcode(writer, MARK)
            and write_value(writer, stored_attribute(value, "func"), depth)
            and write_value(writer, stored_attribute(value, "args"), depth)
            and write_value(writer, stored_attribute(value, "keywords"), depth)
            and write_opcode(writer, TUPLE) and write_created(writer, REDUCE, shared))


cdef bint write_counts(Writer *writer, object counter, PyObject *shared, int depth) except -1:
    if PyObject_GenericGetDict(counter, NULL):  # it could override the reducer
        return False
    with cython.critical_section(counter):
        return (write_opcode(writer, MARK) and write_dict(writer, <PyObject *>counter, NULL, depth)
                and write_opcode(writer, TUPLE) and write_created(writer, REDUCE, shared))


cdef bint write_instance(Writer *writer, PyObject *value, PyObject *shared, int depth) except -1:
    cdef Plan plan = plan_of(writer, Py_TYPE(value))
    cdef PyObject *member_value
    if plan.form == UNSUPPORTED:
        return False
    if plan.form >= REDUCED:
        return write_call(writer, <object>value, plan.form, shared, depth)
    if plan.form == NUMPY_SCALAR:
        return write_scalar(writer, <object>value, shared, depth)
    if plan.form == NUMPY_DTYPE:
        return write_dtype(writer, <object>value, shared)
    if plan.form == NUMPY_ARRAY:
        return write_array(writer, <object>value, shared, depth)
    if plan.form in (BUILTIN, METHOD, PARTIAL):
        return writer.options.protocol != 0 and write_callable(writer, value, plan, shared, depth)
    if plan.form == MEMBER_BY_NAME:
        return write_getattr(writer, <PyObject *>plan.kind, stored_attribute(value, "_name_"),
                             shared, depth)
    if not write_value(writer, <PyObject *>plan.kind, depth):
        return False
    if plan.form == DATE:
        return (write_opcode(writer, MARK)
                and write_sized(writer, SHORT_BINBYTES, BINBYTES, date_bytes(value), 4)
                and write_opcode(writer, TUPLE) and write_created(writer, REDUCE, shared))
    if plan.form == COUNTER:
        return write_counts(writer, <object>value, shared, depth)
    if plan.form == MEMBER_BY_VALUE:
        member_value = stored_attribute(value, "_value_")
        return (member_value != NULL and write_opcode(writer, MARK)
                and write_value(writer, member_value, depth) and write_opcode(writer, TUPLE)
                and write_created(writer, REDUCE, shared))
    if not (write_tuple(writer, value, NULL, depth) if plan.form == NAMED_TUPLE
            else write_opcode(writer, EMPTY_TUPLE)) or not write_created(writer, NEWOBJ, shared):
        return False
    if plan.form == UUID:
        return write_uuid_state(writer, value, depth)
    if plan.form == FROZEN_SLOTS:
        return write_fields(writer, value, plan.names, depth)
    return write_state(writer, value, plan.names, depth)


cdef inline bint is_ordinary_function(PyObject *function) except -1:
    # pickle does not call functions that are named `__newobj__` or `__newobj_ex__`.
    return PyFunction_Check(function) and not (<str>function_label(function)).startswith("__newobj")


cdef bint write_reduction(Writer *writer, object value, object reduction) except -1:
    # Covers a call and a state. Items to append or to set, and a state setter, need pickle.
    cdef PyObject *root = <PyObject *>value
    cdef Class *kind = Py_TYPE(root)
    cdef Py_ssize_t i
    if type(reduction) is not tuple or not 2 <= len(<tuple>reduction) <= 6:
        return False
    cdef PyObject **parts = PySequence_Fast_ITEMS(<PyObject *>reduction)
    for i in range(3, len(<tuple>reduction)):
        if parts[i] != Py_None:
            return False
    if not PyTuple_CheckExact(parts[1]):
        return False
    allow_allocations(writer)
    memo_entry(writer, root).state = UNFINISHED
    if parts[0] == <PyObject *>NEW_OBJECT:
        if not (Py_SIZE(parts[1]) and PySequence_Fast_ITEMS(parts[1])[0] == <PyObject *>kind
                and inherits_default(kind, "__class__")
                and write_value(writer, <PyObject *>kind, 1)
                and write_items(writer, parts[1], 1, Py_SIZE(parts[1]), 1)
                and write_opcode(writer, TUPLE) and write_created(writer, NEWOBJ, root)):
            return False
    elif not ((PyType_Check(parts[0]) or is_ordinary_function(parts[0]))
              and write_value(writer, parts[0], 1) and write_value(writer, parts[1], 1)
              and write_created(writer, REDUCE, root)):
        return False
    return (len(<tuple>reduction) == 2 or parts[2] == Py_None
            or write_value(writer, parts[2], 1) and write_opcode(writer, BUILD))
