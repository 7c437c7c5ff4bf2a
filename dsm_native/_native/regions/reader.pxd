# The RegionReader class of reader.pyx, which the other region classes extend.
from cpython.ref cimport PyObject
from dsm_native._native.core cimport (
    dsm_call, dsm_key, dsm_read, dsm_status, uint8_t, uint16_t, uint32_t, uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.values.codec cimport encode_key, encode_sought_key

cdef enum:
    BATCH = 16  # keys whose cache lines are prefetched together
    SMALL_BYTES = 4096  # values up to this size are copied and validated; larger ones are pinned


cdef int level_of(object consistency) except -1


cdef class RegionReader:
    cdef Handle handle
    cdef readonly str name
    cdef uint16_t index
    cdef readonly uint32_t replication_factor
    cdef readonly bint allow_pickle
    cdef uint32_t stamp_bytes  # the trailer of each value: 0, or 8 in a replicated region

    cdef object look_up(self, object key, object default)
    cdef object item(self, object key)
    cdef object fetch(self, const dsm_key *encoded, object key, uint64_t *version)
    cdef object fetch_long(self, const dsm_key *encoded, object key, uint64_t *version)
    cdef int get_batch(self, list asked, list result, Py_ssize_t first, Py_ssize_t count) except -1
    cdef int await_next_read(self) except -1
    cdef object fetch_large(self, dsm_call *call, dsm_read *found, dsm_status *outcome,
                            uint64_t *version)
    cdef object fetch_small(self, dsm_call *call, dsm_read *found, dsm_status *outcome,
                            uint64_t *version)
    cdef object decode_copy(self, dsm_read *found, bytearray copy, uint64_t *version)
    cdef object decode(self, uint8_t codec, object buffer)
    cdef object view_of(self, uint8_t codec, object buffer)


# Cython counts a reference for an attribute that is an argument. Threads would contend for the
# count of their common handle, so the hot paths pass it through a pointer.
cdef inline int region_ready(RegionReader region) except -1:
    cdef PyObject *handle = <PyObject *>region.handle
    return handle_ready(<Handle>handle)


cdef inline object encode_own_key(RegionReader region, object key, unsigned char *scratch,
                                  dsm_key *out):
    cdef PyObject *handle = <PyObject *>region.handle
    return encode_key(key, scratch, <Handle>handle, region.index, out)


cdef inline object encode_own_sought_key(RegionReader region, object key, unsigned char *scratch,
                                         dsm_key *out):
    cdef PyObject *handle = <PyObject *>region.handle
    return encode_sought_key(key, scratch, <Handle>handle, region.index, out)
