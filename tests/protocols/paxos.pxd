"""Mirror of csrc/proto/paxos.h and caspaxos.h."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t


cdef extern from "base/status.h" nogil:
    ctypedef enum dsm_status:
        DSM_OK
        DSM_USAGE
        DSM_RETRY
    const char *dsm_status_message(dsm_status status) noexcept


cdef extern from "proto/paxos.h" nogil:
    enum:
        DSM_PAXOS_NODES_MAX
        DSM_PAXOS_VALUE_BYTES_MAX

    ctypedef struct dsm_ballot:
        uint64_t counter
        uint32_t node
        uint32_t incarnation

    ctypedef struct dsm_paxos_value:
        uint32_t size
        bint present
        uint8_t *bytes

    ctypedef struct dsm_paxos_message:
        uint64_t targets "to"
        dsm_ballot ballot
        dsm_ballot accepted
        dsm_ballot next
        uint32_t kind
        uint32_t source "from"
        dsm_paxos_value value

    ctypedef enum dsm_change_outcome:
        DSM_CHANGE_NONE

    ctypedef struct dsm_paxos_outputs:
        dsm_paxos_message *now
        dsm_paxos_message *once_durable
        uint32_t now_count
        uint32_t once_durable_count
        bint persist
        bint change_wanted
        dsm_change_outcome outcome

    ctypedef struct dsm_acceptor:
        dsm_ballot promised
        dsm_ballot accepted
        dsm_paxos_value value

    ctypedef struct dsm_proposer_identity:
        uint64_t counter
        uint32_t node
        uint32_t incarnation

    ctypedef struct dsm_round:
        dsm_paxos_value value

    dsm_status dsm_paxos_value_set(dsm_paxos_value *value, const void *data,
                                   uint32_t size) noexcept
    void dsm_paxos_outputs_clear(dsm_paxos_outputs *outputs) noexcept
    dsm_status dsm_acceptor_receive(dsm_acceptor *acceptor, uint32_t node,
                                    const dsm_paxos_message *message,
                                    dsm_paxos_outputs *outputs) noexcept

cdef extern from "proto/caspaxos.h" nogil:
    ctypedef struct dsm_paxos_options:
        uint64_t resend_us
        uint64_t backoff_us
        uint64_t seed

    ctypedef struct dsm_register:
        dsm_round round
        bint busy
        bint stable

    void dsm_register_init(dsm_register *reg, uint64_t nodes,
                           const dsm_paxos_options *options) noexcept
    dsm_status dsm_register_begin(dsm_register *reg, dsm_proposer_identity *identity,
                                  bint repeatable, uint64_t now_us, uint64_t deadline_us,
                                  dsm_paxos_outputs *outputs) noexcept
    dsm_status dsm_register_change(dsm_register *reg, dsm_proposer_identity *identity,
                                   const dsm_paxos_value *value, uint64_t now_us,
                                   dsm_paxos_outputs *outputs) noexcept
    void dsm_register_receive(dsm_register *reg, dsm_proposer_identity *identity,
                              const dsm_paxos_message *message, uint64_t now_us,
                              dsm_paxos_outputs *outputs) noexcept
    void dsm_register_tick(dsm_register *reg, dsm_proposer_identity *identity, uint64_t now_us,
                           dsm_paxos_outputs *outputs) noexcept
