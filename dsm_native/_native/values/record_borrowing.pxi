# Part of record_codec.pyx: keeps borrowed objects alive in a free-threaded build.
#
# With the GIL, nothing can free an object that the codec has borrowed from a value, a class or a
# module. Without it, another thread can. Each thread therefore retains what it borrows until its
# outermost call of the codec ends.

cdef extern from *:
    """
    static _Thread_local PyObject *dsm__retained;
    static _Thread_local size_t dsm__open_calls;
    #ifdef Py_GIL_DISABLED
    #define dsm__new_class_attribute _PyType_LookupRef
    #define dsm__new_dict_item PyDict_GetItemRef
    #else
    #define dsm__new_class_attribute(kind, name) NULL
    #define dsm__new_dict_item(mapping, key, item) 0
    #endif
    """
    PyObject *retained "dsm__retained"  # a list, or NULL
    size_t open_calls "dsm__open_calls"
    PyObject *new_class_attribute "dsm__new_class_attribute"(Class *kind, object name)
    int new_dict_item "dsm__new_dict_item"(PyObject *mapping, object key, PyObject **item)
    PyObject *try_new_list "PyList_New"(Py_ssize_t count)
    int try_append "PyList_Append"(PyObject *items, PyObject *item)


cdef inline void start_borrowing() noexcept:
    global open_calls
    if not HAS_GIL:
        open_calls += 1


cdef inline void end_borrowing() noexcept:
    global open_calls, retained
    cdef PyObject *released
    if not HAS_GIL:
        open_calls -= 1
        if open_calls == 0:
            released, retained = retained, NULL
            Py_XDECREF(released)


cdef PyObject *retain_new(PyObject *item) noexcept:
    # Takes over a new reference, or NULL. Without memory for the list, the reference is leaked.
    global retained
    if item == NULL or is_immortal(item):
        return item
    if retained == NULL:
        retained = try_new_list(0)
    if retained != NULL and try_append(retained, item) == 0:
        Py_DECREF(item)
    else:
        PyErr_Clear()
    return item


cdef inline PyObject *retain(PyObject *item) noexcept:
    return item if HAS_GIL else retain_new(Py_NewRef(item))


cdef inline PyObject *borrow_attribute(Class *kind, object name) noexcept:
    # An attribute of the class or of a base, or NULL. To compare one, `class_attribute` suffices.
    return class_attribute(kind, name) if HAS_GIL else retain_new(new_class_attribute(kind, name))


cdef inline PyObject *borrow_item(PyObject *mapping, object key) noexcept:
    # As PyDict_GetItemWithError.
    cdef PyObject *item = NULL
    if HAS_GIL:
        return PyDict_GetItemWithError(mapping, key)
    new_dict_item(mapping, key, &item)
    return retain_new(item)
