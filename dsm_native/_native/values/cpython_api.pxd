# The parts of Python's C API that the codecs use, with raw pointers so that Cython counts no
# references. Differences between Python versions are resolved here.
from cpython.ref cimport PyObject

cdef extern from "Python.h":
    """
    #if PY_VERSION_HEX >= 0x030D0000
    #define dsm_long_to_bytes(number, out, length) \
        _PyLong_AsByteArray((PyLongObject *)(number), out, length, 1, 1, 1)
    #else
    #define dsm_long_to_bytes(number, out, length) \
        _PyLong_AsByteArray((PyLongObject *)(number), out, length, 1, 1)
    #endif
    #define DSM_ALLOCATION_COLLECTS (PY_VERSION_HEX < 0x030C0000)
    #define dsm_function_qualname(function) \
        (((PyCodeObject *)PyFunction_GET_CODE(function))->co_qualname)
    #define dsm_function_label(function) (((PyFunctionObject *)(function))->func_qualname)
    #define dsm_class_qualname(kind) (((PyHeapTypeObject *)(kind))->ht_qualname)
    """
    const bint ALLOCATION_COLLECTS "DSM_ALLOCATION_COLLECTS"  # so it may run finalizers

    ctypedef struct Class "PyTypeObject":
        const char *tp_name
        Py_ssize_t tp_basicsize, tp_itemsize, tp_dictoffset, tp_weaklistoffset
        unsigned long tp_flags
        Class *tp_base
        PyObject *tp_dict
        void *tp_getattro
        void *tp_hash
        void *tp_iter
        PyObject *(*tp_new)(Class *kind, PyObject *arguments, PyObject *named) except NULL

    enum:
        Py_TPFLAGS_HEAPTYPE
        Py_TPFLAGS_IMMUTABLETYPE
        Py_TPFLAGS_DICT_SUBCLASS
        Py_TPFLAGS_LIST_SUBCLASS
        Py_TPFLAGS_TUPLE_SUBCLASS

    Class PyBaseObject_Type, PyMemberDescr_Type, PyTuple_Type, PyType_Type
    PyObject *Py_None
    PyObject *Py_True
    PyObject *Py_False

    Class *Py_TYPE(PyObject *value)
    Py_ssize_t Py_SIZE(PyObject *value)
    Py_ssize_t Py_REFCNT(PyObject *value)
    PyObject *Py_NewRef(PyObject *value)
    void Py_DECREF(PyObject *value)
    void Py_XDECREF(PyObject *value)
    void PyErr_Clear()
    int PyGC_Disable()
    int PyGC_Enable()

    bint PyByteArray_CheckExact(PyObject *value)
    bint PyBytes_CheckExact(PyObject *value)
    bint PyDict_CheckExact(PyObject *value)
    bint PyFloat_CheckExact(PyObject *value)
    bint PyFrozenSet_CheckExact(PyObject *value)
    bint PyFunction_Check(PyObject *value)
    bint PyList_CheckExact(PyObject *value)
    bint PyLong_CheckExact(PyObject *value)
    bint PyModule_Check(PyObject *value)
    bint PySet_CheckExact(PyObject *value)
    bint PyTuple_CheckExact(PyObject *value)
    bint PyType_Check(PyObject *value)
    bint PyUnicode_CheckExact(PyObject *value)

    bint PyUnicode_CHECK_INTERNED(PyObject *text)
    bint PyUnicode_IS_COMPACT_ASCII(PyObject *text)
    Py_ssize_t PyUnicode_GET_LENGTH(PyObject *text)
    void *PyUnicode_DATA(PyObject *text)
    const char *PyUnicode_AsUTF8AndSize(PyObject *text, Py_ssize_t *length)
    int PyUnicode_CompareWithASCIIString(PyObject *text, const char *other)
    void PyUnicode_InternInPlace(PyObject **text)
    long long PyLong_AsLongLongAndOverflow(PyObject *number, int *overflow)
    size_t count_bits "_PyLong_NumBits"(PyObject *number)
    # Little-endian two's complement. Raises OverflowError if the number does not fit.
    int long_to_bytes "dsm_long_to_bytes"(PyObject *number, unsigned char *out,
                                          size_t length) except -1
    double PyFloat_AS_DOUBLE(PyObject *number)
    char *PyBytes_AS_STRING(PyObject *data)
    char *PyByteArray_AS_STRING(PyObject *data)
    int resize_bytes "_PyBytes_Resize"(PyObject **data, Py_ssize_t length) except -1
    PyObject **PySequence_Fast_ITEMS(PyObject *sequence)
    Py_ssize_t PyDict_GET_SIZE(PyObject *mapping)
    bint PyDict_Next(PyObject *mapping, Py_ssize_t *at, PyObject **key, PyObject **value)
    int PyDict_SetItem(PyObject *mapping, PyObject *key, PyObject *value) except -1
    int PyList_Append(PyObject *items, PyObject *item) except -1
    int PySet_Add(PyObject *items, PyObject *item) except -1
    int PyObject_GenericSetAttr(object owner, object name, object value) except -1
    object PyObject_GenericGetAttr(object owner, object name)
    object PyObject_GenericGetDict(object owner, void *unused)

    # These return a borrowed reference, or NULL without an exception.
    PyObject *PyDict_GetItemWithError(PyObject *mapping, object key)
    PyObject *PyFunction_GET_GLOBALS(PyObject *function)
    PyObject *PyFunction_GET_MODULE(PyObject *function)
    PyObject *PyImport_GetModuleDict()
    PyObject *PyModule_GetDict(PyObject *module)
    PyObject *class_attribute "_PyType_Lookup"(Class *kind, object name)
    PyObject *class_qualname "dsm_class_qualname"(Class *heap_type)
    PyObject *function_qualname "dsm_function_qualname"(PyObject *function)  # of its code
    PyObject *function_label "dsm_function_label"(PyObject *function)  # its `__qualname__`

    # These return a new reference.
    PyObject *PyUnicode_New(Py_ssize_t length, Py_UCS4 largest) except NULL
    PyObject *PyUnicode_DecodeUTF8(const char *text, Py_ssize_t length,
                                   const char *errors) except NULL
    PyObject *PyBytes_FromStringAndSize(const char *data, Py_ssize_t length) except NULL
    PyObject *PyByteArray_FromStringAndSize(const char *data, Py_ssize_t length) except NULL
    PyObject *PyLong_FromLongLong(long long number) except NULL
    PyObject *long_from_bytes "_PyLong_FromByteArray"(const unsigned char *data, size_t length,
                                                      bint little, bint is_signed) except NULL
    PyObject *PyFloat_FromDouble(double number) except NULL
    PyObject *PyDict_New() except NULL
    PyObject *PyList_New(Py_ssize_t count) except NULL
    PyObject *PyTuple_New(Py_ssize_t count) except NULL
    PyObject *PySet_New(PyObject *items) except NULL
