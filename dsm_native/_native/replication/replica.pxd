# The ReplicaCore class of replica.pyx.
from dsm_native._native.core cimport dsm_call, dsm_status, uint64_t
from dsm_native._native.replication.group cimport dsm_op
from dsm_native._native.replication.replica_reader cimport ReplicaReader


cdef class ReplicaCore(ReplicaReader):
    cdef bint batches_requests   # changes are posted as requests, and awaited together
    cdef dsm_op last  # the latest posted request; its stamp is 0 if there is none
    cdef list posted  # the log positions of all posted requests

    cdef uint64_t submit_at(self, dsm_op *record, object consistency, object key,
                            object timeout) except? 0
    cdef object delete_at_home(self, key, if_version, timeout, consistency)
    cdef int condition(self, dsm_op *record, object if_version) except -1
    cdef uint64_t submit(self, dsm_op *record, object key, object timeout) except? 0
    cdef uint64_t submit_with_retries(self, dsm_op *record, object key, object timeout) except? 0
    cdef uint64_t put_parts(self, object key, list buffers, int codec, object if_version,
                            object timeout, object consistency) except? 0
    cdef object failure(self, dsm_status status, dsm_call *call, const dsm_op *record, object key,
                        double limit)
    cdef object timeout_error(self, dsm_status status, dsm_call *call, const dsm_op *record,
                              object key, double limit)
    cdef object unfinished(self, object error, const dsm_op *record)
    cdef bint withdraw(self, const dsm_op *record)
