"""Declarations from csrc/reference/raft.h and raft_membership.h."""

from libc.stddef cimport size_t
from libc.stdint cimport uint8_t, uint32_t, uint64_t


cdef extern from "base/status.h" nogil:
    ctypedef enum dsm_status:
        DSM_OK
        DSM_RETRY
        DSM_USAGE
        DSM_STORE_FULL
        DSM_TOO_MANY
        DSM_CORRUPT


cdef extern from "reference/raft.h" nogil:
    enum:
        REF_RAFT_NODES_MAX
        REF_RAFT_NONE
        REF_RAFT_CHANGES_MAX
        REF_RAFT_MESSAGE_KINDS
        REF_RAFT_CONFIG

    ctypedef struct ref_raft:
        pass

    ctypedef struct ref_raft_entry:
        uint64_t index
        uint64_t term
        uint64_t session
        uint64_t sequence
        const uint8_t *payload
        uint32_t payload_bytes
        uint8_t kind
        uint8_t verdict

    ctypedef struct ref_raft_membership:
        uint64_t voters
        uint64_t outgoing
        uint64_t learners
        uint64_t learners_next
        bint auto_leave

    ctypedef struct ref_raft_change_step:
        uint8_t op
        uint8_t node

    ctypedef struct ref_raft_change:
        uint8_t transition
        uint8_t count
        ref_raft_change_step *steps

    ctypedef struct ref_raft_session:
        uint64_t id
        uint64_t sequence
        uint64_t used_index

    ctypedef struct ref_raft_snapshot:
        uint64_t index
        uint64_t term
        ref_raft_membership membership
        const ref_raft_session *sessions
        uint32_t session_count

    ctypedef struct ref_raft_message:
        uint64_t term
        uint64_t index
        uint64_t log_term
        uint64_t commit
        uint64_t hint
        uint64_t context
        const ref_raft_entry *entries
        const ref_raft_snapshot *snapshot
        uint32_t entry_count
        uint8_t kind
        uint8_t source
        uint8_t target
        bint reject
        bint force

    ctypedef struct ref_raft_read:
        uint64_t context
        uint64_t index
        uint64_t valid_until

    ctypedef struct ref_raft_outputs:
        const ref_raft_message *send_now
        const ref_raft_message *send_after_persist
        const ref_raft_read *reads
        uint64_t persist_first
        uint64_t persist_last
        uint64_t apply_first
        uint64_t apply_last
        uint32_t send_now_count
        uint32_t send_after_persist_count
        uint32_t read_count
        uint32_t dropped_count
        bint persist_vote
        bint persist_commit
        bint persist_entries
        bint persist_snapshot
        bint apply_snapshot

    ctypedef struct ref_raft_config:
        uint64_t seed
        uint64_t election_timeout_us
        uint64_t heartbeat_us
        uint64_t clock_drift_ppm
        uint32_t log_capacity
        uint32_t payload_capacity_bytes
        uint32_t entries_per_message_max
        uint32_t payload_bytes_per_message_max
        uint32_t inflight_max
        uint32_t message_capacity
        uint32_t read_capacity
        uint32_t session_capacity
        uint8_t node
        bint pre_vote
        bint check_quorum
        bint lease_reads
        ref_raft_membership membership

    ctypedef struct ref_raft_state:
        uint64_t term
        uint64_t commit
        uint64_t applied
        uint64_t first_index
        uint64_t last_index
        uint64_t last_term
        uint64_t election_at
        ref_raft_membership membership
        uint8_t vote
        uint8_t leader
        uint8_t role
        uint8_t transfer_target

    ctypedef struct ref_raft_peer:
        uint64_t match
        uint64_t next
        uint32_t inflight_count
        uint8_t mode
        bint recently_active
        bint paused

    size_t ref_raft_bytes(const ref_raft_config *config) noexcept
    dsm_status ref_raft_init(void *memory, size_t bytes, const ref_raft_config *config,
                             ref_raft **out) noexcept
    dsm_status ref_raft_load_vote(ref_raft *raft, uint64_t term, uint8_t vote) noexcept
    dsm_status ref_raft_load_snapshot(ref_raft *raft, const ref_raft_snapshot *snapshot) noexcept
    dsm_status ref_raft_load_entry(ref_raft *raft, const ref_raft_entry *entry) noexcept
    dsm_status ref_raft_load_commit(ref_raft *raft, uint64_t commit) noexcept
    dsm_status ref_raft_start(ref_raft *raft, uint64_t now) noexcept
    dsm_status ref_raft_step(ref_raft *raft, const ref_raft_message *message,
                             uint64_t now) noexcept
    dsm_status ref_raft_tick(ref_raft *raft, uint64_t now) noexcept
    dsm_status ref_raft_campaign(ref_raft *raft, uint64_t now) noexcept
    dsm_status ref_raft_propose(ref_raft *raft, ref_raft_entry *entries, uint32_t count,
                                uint64_t now) noexcept
    dsm_status ref_raft_propose_change(ref_raft *raft, const ref_raft_change *change,
                                       uint64_t now) noexcept
    dsm_status ref_raft_transfer(ref_raft *raft, uint8_t target, uint64_t now) noexcept
    dsm_status ref_raft_read_index(ref_raft *raft, uint64_t context, uint64_t now) noexcept
    dsm_status ref_raft_report_unreachable(ref_raft *raft, uint8_t node, uint64_t now) noexcept
    dsm_status ref_raft_report_snapshot(ref_raft *raft, uint8_t node, bint arrived,
                                        uint64_t now) noexcept
    dsm_status ref_raft_take_snapshot(ref_raft *raft, uint64_t now) noexcept
    dsm_status ref_raft_compact(ref_raft *raft, uint64_t index) noexcept
    const ref_raft_outputs *ref_raft_outputs_get(ref_raft *raft) noexcept
    void ref_raft_state_get(const ref_raft *raft, ref_raft_state *out) noexcept
    bint ref_raft_entry_at(const ref_raft *raft, uint64_t index, ref_raft_entry *out) noexcept
    bint ref_raft_term_at(const ref_raft *raft, uint64_t index, uint64_t *out) noexcept
    bint ref_raft_peer_get(const ref_raft *raft, uint8_t node, ref_raft_peer *out) noexcept
    const ref_raft_snapshot *ref_raft_last_snapshot(const ref_raft *raft) noexcept
    const char *ref_raft_message_name(uint8_t kind) noexcept
    bint ref_raft_valid(const ref_raft *raft) noexcept


cdef extern from "reference/raft_membership.h" nogil:
    dsm_status ref_raft_change_decode(const uint8_t *payload, uint32_t count,
                                      ref_raft_change *out) noexcept
    dsm_status ref_raft_membership_apply(ref_raft_membership *membership,
                                         const ref_raft_change *change) noexcept
