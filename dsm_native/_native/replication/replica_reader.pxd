# The ReplicaReader class of replica_reader.pyx, and the inline check that precedes each read.
from dsm_native._native.core cimport uint64_t
from dsm_native._native.replication.group cimport dsm_group, dsm_replica_is_usable
from dsm_native._native.regions.reader cimport RegionReader, region_ready


cdef class ReplicaReader(RegionReader):
    cdef dsm_group group
    cdef unsigned replica  # the index of the home replica, which this handle reads
    # The timestamp in each log that the home replica must reach before the next call.
    cdef uint64_t required_clock[5]
    cdef bint must_catch_up               # whether the home replica may be behind `required_clock`

    cdef int select_replica(self, unsigned replica) except -1
    cdef int await_next_read(self) except -1
    cdef int reach(self, unsigned replica, const uint64_t *stamps, object timeout, object subject,
                   str what) except -1
    cdef uint64_t ask(self, double limit) except? 0


cdef inline int home_ready(ReplicaReader self) except -1:
    # An inline function, because the virtual call of a method would add 5% to a get.
    region_ready(self)
    if (self.must_catch_up
            or not dsm_replica_is_usable(self.handle.space, &self.group.replicas[self.replica])):
        self._await_required()
    return 0
