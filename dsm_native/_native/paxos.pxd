"""Declarations from csrc/reference/paxos.h and caspaxos.h."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t


cdef extern from "base/status.h" nogil:
    ctypedef enum dsm_status:
        DSM_OK
        DSM_USAGE
        DSM_RETRY
    const char *dsm_status_message(dsm_status status) noexcept


cdef extern from "reference/paxos.h" nogil:
    enum:
        REF_PAXOS_NODES_MAX
        REF_PAXOS_VALUE_BYTES_MAX

    ctypedef struct ref_ballot:
        uint64_t counter
        uint32_t node
        uint32_t incarnation

    ctypedef struct ref_paxos_value:
        uint32_t size
        bint present
        uint8_t *bytes

    ctypedef struct ref_paxos_message:
        uint64_t key
        uint64_t targets "to"
        uint64_t age
        ref_ballot ballot
        ref_ballot accepted
        ref_ballot next
        uint32_t kind
        uint32_t source "from"
        uint32_t about
        ref_paxos_value value

    ctypedef enum ref_change_outcome:
        REF_CHANGE_NONE

    ctypedef struct ref_paxos_outputs:
        ref_paxos_message *now
        ref_paxos_message *once_durable
        uint32_t now_count
        uint32_t once_durable_count
        bint persist
        bint persist_identity
        bint persist_fence
        bint change_wanted
        ref_change_outcome outcome

    ctypedef struct ref_paxos_config:
        uint64_t prepare_nodes
        uint64_t accept_nodes
        uint32_t prepare_quorum
        uint32_t accept_quorum

    ctypedef struct ref_acceptor:
        ref_ballot promised
        ref_ballot accepted
        ref_paxos_value value

    ctypedef struct ref_proposer_identity:
        uint64_t counter
        uint64_t age
        uint32_t node
        uint32_t incarnation

    ctypedef struct ref_round:
        ref_paxos_value value

    ctypedef struct ref_paxos_options:
        uint64_t resend_us
        uint64_t backoff_us
        uint64_t seed

    ctypedef struct ref_proposer:
        ref_paxos_value chosen

    dsm_status ref_paxos_value_set(ref_paxos_value *value, const void *data,
                                   uint32_t size) noexcept
    void ref_paxos_outputs_clear(ref_paxos_outputs *outputs) noexcept
    ref_paxos_config ref_paxos_config_majority(uint64_t nodes) noexcept
    bint ref_paxos_config_compatible(const ref_paxos_config *one,
                                     const ref_paxos_config *other) noexcept
    void ref_acceptor_init(ref_acceptor *acceptor) noexcept
    bint ref_acceptor_empty(const ref_acceptor *acceptor) noexcept
    dsm_status ref_acceptor_receive(ref_acceptor *acceptor, uint32_t node,
                                    const ref_paxos_message *message,
                                    ref_paxos_outputs *outputs) noexcept
    dsm_status ref_proposer_init(ref_proposer *proposer, uint64_t key,
                                 const ref_paxos_config *config, uint64_t learners,
                                 const ref_paxos_options *options) noexcept
    dsm_status ref_proposer_propose(ref_proposer *proposer, ref_proposer_identity *identity,
                                    const ref_paxos_value *value, uint64_t now_us,
                                    ref_paxos_outputs *outputs) noexcept
    dsm_status ref_proposer_receive(ref_proposer *proposer, ref_proposer_identity *identity,
                                    const ref_paxos_message *message, uint64_t now_us,
                                    ref_paxos_outputs *outputs) noexcept
    void ref_proposer_tick(ref_proposer *proposer, ref_proposer_identity *identity,
                           uint64_t now_us, ref_paxos_outputs *outputs) noexcept


cdef extern from "reference/caspaxos.h" nogil:
    enum:
        REF_MEMBER_STEPS_MAX

    ctypedef struct ref_register:
        ref_round round
        bint busy
        bint stable

    ctypedef struct ref_fence:
        uint64_t *age

    ctypedef struct ref_collector:
        uint32_t phase

    ctypedef struct ref_member_step:
        ref_paxos_config config
        bint rescan

    dsm_status ref_register_init(ref_register *reg, uint64_t key, const ref_paxos_config *config,
                                 const ref_paxos_options *options) noexcept
    dsm_status ref_register_configure(ref_register *reg, const ref_paxos_config *config) noexcept
    dsm_status ref_register_begin(ref_register *reg, ref_proposer_identity *identity,
                                  bint repeatable, uint64_t now_us, uint64_t deadline_us,
                                  ref_paxos_outputs *outputs) noexcept
    dsm_status ref_register_change(ref_register *reg, ref_proposer_identity *identity,
                                   const ref_paxos_value *value, uint64_t now_us,
                                   ref_paxos_outputs *outputs) noexcept
    dsm_status ref_register_receive(ref_register *reg, ref_proposer_identity *identity,
                                    const ref_paxos_message *message, uint64_t now_us,
                                    ref_paxos_outputs *outputs) noexcept
    void ref_register_tick(ref_register *reg, ref_proposer_identity *identity, uint64_t now_us,
                           ref_paxos_outputs *outputs) noexcept
    void ref_fence_init(ref_fence *fence) noexcept
    bint ref_fence_admits(const ref_fence *fence, const ref_paxos_message *message) noexcept
    dsm_status ref_fence_receive(ref_fence *fence, uint32_t node,
                                 const ref_paxos_message *message,
                                 ref_paxos_outputs *outputs) noexcept
    dsm_status ref_proposer_identity_forget(ref_proposer_identity *identity,
                                            const ref_paxos_message *message,
                                            ref_paxos_outputs *outputs) noexcept
    dsm_status ref_collector_init(ref_collector *collector, uint64_t key,
                                  const ref_paxos_config *config, uint64_t proposers,
                                  const ref_paxos_options *options) noexcept
    void ref_collector_begin(ref_collector *collector, ref_proposer_identity *identity,
                             uint64_t now_us, ref_paxos_outputs *outputs) noexcept
    dsm_status ref_collector_receive(ref_collector *collector, ref_proposer_identity *identity,
                                     const ref_paxos_message *message, uint64_t now_us,
                                     ref_paxos_outputs *outputs) noexcept
    void ref_collector_tick(ref_collector *collector, ref_proposer_identity *identity,
                            uint64_t now_us, ref_paxos_outputs *outputs) noexcept
    uint32_t ref_members_expand(uint64_t nodes, uint32_t node, ref_member_step *steps) noexcept
    uint32_t ref_members_shrink(uint64_t nodes, uint32_t node, ref_member_step *steps) noexcept
