# The calls of item_pickles.pyx that both ends of a bundle make for each item.

cdef class _Table:
    cdef list definitions
    cdef list ordinary  # the same, with None for all but the classes whose instances need no check
    cdef dict indexes  # by id
    cdef set irregular  # the classes for which `call_record_of` has failed
    cdef dict checks   # by type
    cdef object check_for, check_array, reducers
    cdef Py_ssize_t listed_count  # of definitions and checks, when `ordinary` was built
    cdef Py_ssize_t budget  # of objects in the current pickle

    cdef list_ordinary(self)
    cdef bytes record_of(self, value, bint can_grow)
    cdef bytes call_record_of(self, value)


cdef class ItemPickler:
    cdef readonly bytes definitions
    cdef _Table table
    cdef object encode, pickler, clear_memo, dump_value
    cdef list written
    cdef dict reducers
    cdef bint is_sampled
    cdef bint expects_record  # whether the last value was a record that needs the table
    cdef Py_ssize_t encoded_count, refusals

    cpdef bytes dump(self, value)
    # Writes what `dump` would return into a buffer of RECORD_BYTES_MAX, and returns its length.
    # Returns 0 unless this value and the one before it are both records that need the table.
    cdef Py_ssize_t write_similar(self, value, unsigned char *buffer) except -1
    cdef bytes try_dump(self, value)
    cdef bint encode_table(self) except -1
    cdef bytes pickle_chunk(self, list values)
    cdef bytes pickled(self, value)


cdef class ItemUnpickler:
    cdef readonly bytes definitions
    cdef object decode
    cdef list table

    cpdef load(self, bytes data)
    cdef read(self, const unsigned char *data, Py_ssize_t length)
