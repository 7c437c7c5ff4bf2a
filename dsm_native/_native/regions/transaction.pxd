# Declarations from csrc/transaction/transaction.h and csrc/transaction/read_set.h.
from dsm_native._native.core cimport (
    dsm_call, dsm_key, dsm_read, dsm_space, dsm_status, dsm_value, uint32_t, uint64_t,
)


cdef extern from "transaction/transaction.h" nogil:
    ctypedef enum dsm_access_kind:
        DSM_ACCESS_READ
        DSM_ACCESS_PUT
        DSM_ACCESS_DELETE
    ctypedef struct dsm_access:
        dsm_key key
        dsm_value value
        dsm_access_kind kind
        uint32_t replicas
        uint64_t expected
        uint64_t version
    dsm_status dsm_transaction_commit(dsm_call *call, dsm_access **accesses, uint32_t count,
                                      dsm_access **culprit) noexcept


cdef extern from "transaction/read_set.h" nogil:
    ctypedef struct dsm_observation:
        dsm_read read
        uint64_t version
    dsm_status dsm_read_set_lookup(dsm_call *call, const dsm_key *key,
                                   dsm_observation *out) noexcept
    bint dsm_read_set_is_current(const dsm_space *space,
                                 const dsm_observation *observation) noexcept
    dsm_status dsm_read_set_revalidate(dsm_call *call, const dsm_key *key,
                                       dsm_observation *observation, uint64_t *present) noexcept
    dsm_status dsm_read_set_wait(dsm_call *call, uint32_t stripe) noexcept
