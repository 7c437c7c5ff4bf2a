"""Declarations from csrc/testing/logged_commit.h and logged_decision.h."""

from libc.stdint cimport uint32_t, uint64_t


cdef extern from "base/status.h" nogil:
    ctypedef enum dsm_status:
        DSM_OK
        DSM_USAGE
        DSM_CORRUPT
    const char *dsm_status_message(dsm_status status) noexcept


cdef extern from "base/atomic.h" nogil:
    ctypedef struct dsm_atomic_u64:
        pass


cdef extern from "testing/logged_commit.h" nogil:
    enum:
        DSM_LOGGED_NODES_MAX

    ctypedef enum dsm_logged_outcome:
        DSM_LOGGED_OUTCOME_NONE
        DSM_LOGGED_OUTCOME_COMMITTED
        DSM_LOGGED_OUTCOME_ABORTED

    ctypedef enum dsm_logged_vote:
        DSM_LOGGED_VOTE_NONE

    ctypedef struct dsm_logged_message:
        uint64_t transaction
        uint32_t kind
        uint32_t vote
        uint32_t source "from"
        uint32_t target "to"

    ctypedef enum dsm_logged_record_kind:
        DSM_RECORD_PREPARED
        DSM_RECORD_COMMITTED
        DSM_RECORD_ABORTED
        DSM_RECORD_COMMIT
        DSM_RECORD_END

    ctypedef struct dsm_logged_record:
        uint64_t transaction
        uint64_t participants
        uint32_t kind
        uint32_t coordinator
        bint forced

    ctypedef struct dsm_logged_outputs:
        dsm_logged_message *now
        dsm_logged_message *once_durable
        dsm_logged_record *records
        uint32_t now_count
        uint32_t once_durable_count
        uint32_t record_count
        dsm_logged_outcome outcome
        bint outcome_once_durable
        bint vote_wanted
        dsm_logged_outcome decide

    ctypedef struct dsm_logged_options:
        uint64_t vote_timeout_us
        uint64_t work_timeout_us
        uint64_t resend_us
        uint64_t inquire_timeout_us
        bint non_blocking

    ctypedef struct dsm_logged_coordinator:
        uint64_t participants
        uint32_t state
        dsm_logged_outcome outcome

    dsm_status dsm_logged_coordinator_init(
        dsm_logged_coordinator *coordinator, uint64_t transaction, uint32_t node,
        uint64_t participants, const dsm_logged_options *options) noexcept
    dsm_status dsm_logged_coordinator_begin(
        dsm_logged_coordinator *coordinator, uint64_t now_us, dsm_logged_outputs *outputs) noexcept
    dsm_status dsm_logged_coordinator_abort(
        dsm_logged_coordinator *coordinator, dsm_logged_outputs *outputs) noexcept
    dsm_status dsm_logged_coordinator_receive(
        dsm_logged_coordinator *coordinator, const dsm_logged_message *message, uint64_t now_us,
        dsm_logged_outputs *outputs) noexcept
    void dsm_logged_coordinator_tick(
        dsm_logged_coordinator *coordinator, uint64_t now_us, dsm_logged_outputs *outputs) noexcept
    dsm_status dsm_logged_coordinator_decided(
        dsm_logged_coordinator *coordinator, dsm_logged_outcome held, uint64_t now_us,
        dsm_logged_outputs *outputs) noexcept
    dsm_status dsm_logged_coordinator_recover(
        dsm_logged_coordinator *coordinator, const dsm_logged_record *record) noexcept
    bint dsm_logged_coordinator_presume(
        const dsm_logged_message *message, dsm_logged_outcome held,
        dsm_logged_message *answer) noexcept

    ctypedef struct dsm_logged_participant:
        uint32_t coordinator
        uint32_t state

    dsm_status dsm_logged_participant_init(
        dsm_logged_participant *participant, uint64_t transaction, uint32_t node,
        uint32_t coordinator, const dsm_logged_options *options, uint64_t now_us) noexcept
    dsm_status dsm_logged_participant_receive(
        dsm_logged_participant *participant, const dsm_logged_message *message, uint64_t now_us,
        dsm_logged_outputs *outputs) noexcept
    dsm_status dsm_logged_participant_vote(
        dsm_logged_participant *participant, dsm_logged_vote vote, uint64_t now_us,
        dsm_logged_outputs *outputs) noexcept
    void dsm_logged_participant_tick(
        dsm_logged_participant *participant, uint64_t now_us, dsm_logged_outputs *outputs) noexcept
    dsm_status dsm_logged_participant_decided(
        dsm_logged_participant *participant, dsm_logged_outcome held,
        dsm_logged_outputs *outputs) noexcept
    dsm_status dsm_logged_participant_recover(
        dsm_logged_participant *participant, const dsm_logged_record *record) noexcept
    void dsm_logged_outputs_clear(dsm_logged_outputs *outputs) noexcept


cdef extern from "testing/logged_decision.h" nogil:
    uint64_t DSM_DECISION_TRANSACTION_MAX
    void dsm_logged_decision_open(dsm_atomic_u64 *word, uint64_t transaction) noexcept
    dsm_logged_outcome dsm_logged_decision_read(
        const dsm_atomic_u64 *word, uint64_t transaction) noexcept
    dsm_logged_outcome dsm_logged_decision_decide(
        dsm_atomic_u64 *word, uint64_t transaction, dsm_logged_outcome wanted) noexcept
