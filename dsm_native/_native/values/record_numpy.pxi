# Part of record_codec.pyx: writes numpy's numbers, and their dtypes and exact arrays.
#
# Each is written as a call of numpy, so the reader needs to know nothing about numpy. The writer
# uses only the buffer protocol and attributes that are implemented in C. Other dtypes, foreign byte
# orders, metadata and subclasses need pickle.
#
# As from pickle, an array comes back in one of two ways. It wraps a buffer if it is contiguous and
# the protocol is 5. Otherwise `__setstate__` fills it, and it is writable.

cdef enum:
    NUMPY_COMPLEX_MAX = 16  # `dtype.num` of the booleans and numbers is at most this, or NUMPY_HALF
    NUMPY_HALF = 23

cdef bytes NUMBER_TYPES = (
    b".bool.bool_.int8.int16.int32.int64.longlong.uint8.uint16.uint32.uint64.ulonglong"
    b".float16.float32.float64.longdouble.complex64.complex128.clongdouble.")
cdef bytes DTYPE_CLASS = b"cnumpy\ndtype\n"


cdef Form form_of_numpy_type(Class *kind) noexcept:
    cdef const char *name = kind.tp_name + 5  # from the dot on
    if strcmp(name, b".ndarray") == 0:
        return NUMPY_ARRAY
    if strcmp(Py_TYPE(<PyObject *>kind).tp_name, b"numpy._DTypeMeta") == 0:
        return NUMPY_DTYPE
    cdef const char *listed = strstr(PyBytes_AS_STRING(<PyObject *>NUMBER_TYPES), name)
    return NUMPY_SCALAR if listed != NULL and listed[strlen(name)] == c'.' else UNSUPPORTED


cdef bint write_dtype(Writer *writer, object dtype, PyObject *shared) except -1:
    # `dtype("f8", False, True)`. For these dtypes, the state that pickle adds changes nothing.
    cdef long number = dtype.num
    if not (0 <= number <= NUMPY_COMPLEX_MAX or number == NUMPY_HALF) or (
            not dtype.isnative or dtype.metadata is not None or dtype.names is not None):
        return False
    code = f"{dtype.kind}{<long>dtype.itemsize}"
    writer.excess -= 13
    return (write_raw(writer, <char *>DTYPE_CLASS, len(DTYPE_CLASS)) and write_opcode(writer, MARK)
            and write_text(writer, <PyObject *>code) and write_number(writer, NEWFALSE, NEWTRUE, 1)
            and write_opcode(writer, TUPLE) and write_created(writer, REDUCE, shared))


cdef bint write_scalar_function(Writer *writer) except -1:
    # The function that numpy's own pickles call. Its module was renamed in numpy 2.
    cdef ClassName name
    if writer.scalar_function != NULL:
        return write_reference(writer, memo_entry(writer, writer.scalar_function).state)
    name.qualname, name.qualname_length = b"scalar", 6
    name.module, name.module_length = b"numpy._core.multiarray", 22
    writer.scalar_function = find_loaded(&name, False)
    if writer.scalar_function == NULL:
        name.module, name.module_length = b"numpy.core.multiarray", 21
        writer.scalar_function = find_loaded(&name, False)
    return writer.scalar_function != NULL and write_global(writer, writer.scalar_function, &name)


cdef bint write_scalar(Writer *writer, object scalar, PyObject *shared, int depth) except -1:
    cdef Py_buffer view
    dtype = scalar.dtype
    PyObject_GetBuffer(scalar, &view, PyBUF_SIMPLE)
    writer.excess += view.len == 1  # Python shares such bytes objects
    try:
        return (write_scalar_function(writer) and write_opcode(writer, MARK)
                and write_value(writer, <PyObject *>dtype, depth)
                and write_sized(writer, SHORT_BINBYTES, BINBYTES, view.buf, view.len)
                and write_opcode(writer, TUPLE) and write_created(writer, REDUCE, shared))
    finally:
        PyBuffer_Release(&view)


cdef bint write_array_class(Writer *writer, PyObject *kind) except -1:
    # By name, also if other classes are written as indexes.
    cdef ClassName name
    cdef size_t state = memo_entry(writer, kind).state
    if state != UNSEEN:
        return write_reference(writer, state)
    writer.excess -= 18  # pickle names a function of numpy
    return name_class(kind, &name) and write_global(writer, kind, &name)


cdef bint write_shape_and_dtype(Writer *writer, object array, int depth) except -1:
    shape, dtype = array.shape, array.dtype
    return (write_tuple(writer, <PyObject *>shape, NULL, depth)
            and write_value(writer, <PyObject *>dtype, depth))


cdef bint write_wrapping_array(Writer *writer, object array, Py_buffer *view, PyObject *shared,
                               int depth) except -1:
    # `ndarray(shape, dtype, buffer, 0, None, order)`. Only a message retains the read-only flag.
    cdef bint is_read_only = view.readonly and writer.options.protocol == 5
    cdef bint ok = write_opcode(writer, MARK) and write_shape_and_dtype(writer, array, depth)
    if view.len >= writer.options.buffer_bytes_min:
        ok = ok and write_buffer(writer, <PyObject *>array) and (
            not is_read_only or write_opcode(writer, READONLY_BUFFER))
    elif is_read_only:
        ok = ok and write_sized(writer, SHORT_BINBYTES, BINBYTES, view.buf, view.len)
    else:
        ok = (ok and write_number(writer, BYTEARRAY8, view.len, 8)
              and write_raw(writer, view.buf, view.len))
    if not PyBuffer_IsContiguous(view, c'C'):
        writer.excess += 2
        ok = (ok and write_number(writer, BININT1, 0, 1) and write_opcode(writer, NONE)
              and write_text(writer, <PyObject *>"F"))
    return ok and write_opcode(writer, TUPLE) and write_created(writer, REDUCE, shared)


cdef void copy_elements(unsigned char *out, Py_buffer *view) noexcept:
    # The array is contiguous, or has one or two axes. `PyBuffer_ToContiguous` is slower than numpy.
    if PyBuffer_IsContiguous(view, c'A'):
        memcpy(out, view.buf, view.len)
        return
    cdef Py_ssize_t size = view.itemsize, step = view.strides[view.ndim - 1], row, column
    cdef const unsigned char *start
    for row in range(view.shape[0] if view.ndim == 2 else 1):
        start = <const unsigned char *>view.buf + row * view.strides[0]
        for column in range(view.shape[view.ndim - 1]):
            copy_bytes(out, start + column * step, size)
            out += size


cdef bint write_filled_array(Writer *writer, object array, Py_buffer *view, PyObject *shared,
                             int depth) except -1:
    # `ndarray(0).__setstate__((1, shape, dtype, is_fortran, data))`
    cdef bint is_fortran = (not PyBuffer_IsContiguous(view, c'C')
                            and PyBuffer_IsContiguous(view, c'F'))
    if not (write_opcode(writer, MARK) and write_number(writer, BININT1, 0, 1)
            and write_opcode(writer, TUPLE) and write_created(writer, REDUCE, shared)
            and write_opcode(writer, MARK) and write_number(writer, BININT1, 1, 1)
            and write_shape_and_dtype(writer, array, depth)
            and write_opcode(writer, NEWTRUE if is_fortran else NEWFALSE)
            and write_number(writer, BINBYTES, view.len, 4) and reserve(writer, view.len)):
        return False
    copy_elements(writer.at, view)
    writer.at += view.len
    return write_number(writer, TUPLE, BUILD, 1)


cdef bint may_be_shared(object array) except -1:
    # Whether a writable array uses memory other than that of an array or a bytes object.
    base = array.base
    while isinstance(base, type(array)):
        base = base.base
    if type(base) is memoryview:
        base = base.obj
    return not (base is None or isinstance(base, (bytes, bytearray))) and array.flags.writeable


cdef bint write_array(Writer *writer, object array, PyObject *shared, int depth) except -1:
    cdef const Options *options = writer.options
    cdef Py_buffer view
    cdef bint wraps
    if options.arrays == NULL or array.dtype.hasobject:
        return False
    if (options.protocol and find_reducer(writer, Py_TYPE(<PyObject *>array)) != NULL
            and may_be_shared(array)):
        return False
    PyObject_GetBuffer(array, &view, PyBUF_STRIDES)
    try:
        if PyBuffer_IsContiguous(&view, c'A'):
            wraps = options.protocol != 4 or view.len >= options.buffer_bytes_min
        elif view.ndim < 3 and view.len < min(options.buffer_bytes_min, RECORD_BYTES_MAX):
            wraps = False
        else:  # numpy copies it faster, and some of its releases retain the order of its axes
            return False
        if view.len == 0 or (options.buffers == NULL and view.len >= options.buffer_bytes_min):
            return False
        if options.arrays != Py_None:
            PyList_Append(options.arrays, <PyObject *>array)
        return write_array_class(writer, <PyObject *>Py_TYPE(<PyObject *>array)) and (
            write_wrapping_array(writer, array, &view, shared, depth) if wraps
            else write_filled_array(writer, array, &view, shared, depth))
    finally:
        PyBuffer_Release(&view)
