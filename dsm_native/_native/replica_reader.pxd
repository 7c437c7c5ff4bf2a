from dsm_native._native.core cimport uint64_t
from dsm_native._native.group cimport dsm_group
from dsm_native._native.reader cimport RegionReader


cdef class ReplicaReader(RegionReader):
    cdef dsm_group group
    cdef readonly unsigned seat  # whose copy this handle reads: its home
    cdef uint64_t owed[5]        # what the home must have before the next call, by stamps of logs
    cdef bint owes               # whether that may be more than it has

    cdef int sit(self, unsigned seat) except -1
    cdef int ready(self) except -1
    cdef int ready_to_read(self) except -1
    cdef int reach(self, unsigned seat, const uint64_t *stamps, object timeout, object subject,
                   str what) except -1
    cdef uint64_t ask(self, double limit) except? 0
    cdef int strengthen(self, object consistency) except -1
