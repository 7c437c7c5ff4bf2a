from dsm_native._native.core cimport uint64_t

# The pickle alone, or all that belongs to it with its buffers, as buffers to be laid end to end.
cdef list pickled_parts(object value)
cdef object unpickled(object data, object buffers)
# A value from all its parts. Its arrays lie in the buffer, and are as writable as that is.
cdef object unpickled_in_place(object buffer)
# Whether what stands before the buffers is as it was stored, and may be loaded.
cdef bint pickle_holds(const unsigned char *text, uint64_t length) noexcept
cpdef bint needs_reducers(bytes pickled, bint large=*)
