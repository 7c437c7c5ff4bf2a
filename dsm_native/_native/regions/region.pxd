# The RegionCore class of region.pyx, and the record of one change.
from dsm_native._native.core cimport dsm_condition, dsm_key, dsm_part, dsm_value, int64_t, uint64_t
from dsm_native._native.regions.reader cimport RegionReader

cdef enum:  # the kinds of a change
    OP_PUT = 0
    OP_DELETE = 1
    OP_ADD = 2


cdef struct Change:
    int kind
    bint prefetched
    const dsm_key *key
    const dsm_value *value
    dsm_condition condition
    int64_t difference
    int64_t counter
    uint64_t version


# Points one part at each buffer and sums their lengths. Returns the object to keep alive.
cdef list fill_parts(list buffers, dsm_part *parts, uint64_t *length)


cdef class RegionCore(RegionReader):
    cdef int change_with_retries(self, Change *change, object key, object timeout) except -1
    cdef int change(self, Change *change, object key, object timeout) except -1
    cdef uint64_t store(self, object key, object value, uint64_t if_version,
                        object timeout) except 0
    cdef uint64_t store_encoded(self, const dsm_key *encoded, object key, object value,
                                uint64_t if_version, object timeout, bint prefetched) except 0
    cdef int store_object(self, Change *change, dsm_value *parts, object key, object value,
                          object timeout) except -1
    cdef int put_batch(self, list keys, list values, Py_ssize_t first, Py_ssize_t count,
                       object timeout) except -1
