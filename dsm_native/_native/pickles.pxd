# The functions of pickles.pyx that other modules call.
from dsm_native._native.core cimport uint64_t

# Returns the buffers to store consecutively: a plain pickle, or a header, a pickle and its buffers.
cdef list pickled_parts(object value)
cdef object unpickled(object data, object buffers)
# Unpickles a value with its buffers. Its arrays view `buffer`, and are writable if that is.
cdef object unpickled_in_place(object buffer)
# Whether the header and the pickle match their checksum, so that they are safe to load.
cdef bint pickle_holds(const unsigned char *text, uint64_t length) noexcept
cpdef bint needs_reducers(bytes pickled, bint large=*)
