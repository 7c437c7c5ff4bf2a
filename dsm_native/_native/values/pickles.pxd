# The functions of pickles.pyx that other modules call.
from cpython.ref cimport PyObject
from dsm_native._native.core cimport uint64_t
from dsm_native._native.values.cpython_api cimport Class

# Returns the buffers to store consecutively: a plain pickle, or a header, a pickle and its buffers.
# `reduction` is the result of the value's own reducer if that has run already, else None.
cdef list pickled_parts(object value, object reduction)
# As pickled_parts, for a finished pickle and the objects whose bytes are its buffers.
cdef list framed_parts(bytes pickled, list buffers)
# Whether the class derives from one of a library for which `reducers` has entries.
cdef bint may_have_reducer(Class *kind) noexcept
# `buffers` is None for a pickle without any.
cdef object unpickled(object data, object buffers)
# Returns views of the pickle and of the buffers in a stored value.
cdef tuple split_parts(object buffer)
# Whether the header and the pickle match their checksum, so that they are safe to load.
cdef bint pickle_is_intact(const unsigned char *text, uint64_t length) noexcept
# Whether nodes can resolve this name of `__main__` to the definition (script_names.py).
cdef bint is_published(object name, PyObject *definition) except -1
cpdef bint needs_reducers(bytes pickled)
