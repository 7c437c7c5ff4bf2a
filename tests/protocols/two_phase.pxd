"""Mirror of csrc/proto/two_phase_commit.h."""

from libc.stdint cimport uint32_t, uint64_t


cdef extern from "base/status.h" nogil:
    ctypedef enum dsm_status:
        DSM_OK
    const char *dsm_status_message(dsm_status status) noexcept


cdef extern from "proto/two_phase_commit.h" nogil:
    enum:
        DSM_TWO_PHASE_NODES_MAX

    ctypedef enum dsm_two_phase_outcome:
        DSM_OUTCOME_NONE

    ctypedef enum dsm_two_phase_vote:
        DSM_VOTE_NONE

    ctypedef struct dsm_two_phase_message:
        uint64_t transaction
        uint32_t kind
        uint32_t vote
        uint32_t source "from"
        uint32_t target "to"

    ctypedef struct dsm_two_phase_outputs:
        dsm_two_phase_message *messages
        uint32_t message_count
        dsm_two_phase_outcome outcome
        bint decide
        bint vote_wanted

    ctypedef struct dsm_two_phase_options:
        uint64_t vote_timeout_us
        uint64_t resend_us

    ctypedef struct dsm_coordinator:
        uint32_t state
        dsm_two_phase_outcome outcome

    ctypedef struct dsm_participant:
        uint32_t coordinator
        uint32_t state

    void dsm_two_phase_outputs_clear(dsm_two_phase_outputs *outputs) noexcept
    dsm_status dsm_coordinator_init(dsm_coordinator *coordinator, uint64_t transaction,
                                    uint32_t node, uint64_t participants,
                                    const dsm_two_phase_options *options) noexcept
    dsm_status dsm_coordinator_begin(dsm_coordinator *coordinator, uint64_t now_us,
                                     dsm_two_phase_outputs *outputs) noexcept
    dsm_status dsm_coordinator_abort(dsm_coordinator *coordinator,
                                     dsm_two_phase_outputs *outputs) noexcept
    dsm_status dsm_coordinator_receive(dsm_coordinator *coordinator,
                                       const dsm_two_phase_message *message,
                                       dsm_two_phase_outputs *outputs) noexcept
    void dsm_coordinator_tick(dsm_coordinator *coordinator, uint64_t now_us,
                              dsm_two_phase_outputs *outputs) noexcept
    dsm_status dsm_coordinator_decided(dsm_coordinator *coordinator, dsm_two_phase_outcome held,
                                       dsm_two_phase_outputs *outputs) noexcept
    dsm_status dsm_participant_init(dsm_participant *participant, uint64_t transaction,
                                    uint32_t node, uint32_t coordinator) noexcept
    void dsm_participant_recover(dsm_participant *participant) noexcept
    dsm_status dsm_participant_receive(dsm_participant *participant,
                                       const dsm_two_phase_message *message,
                                       dsm_two_phase_outputs *outputs) noexcept
    dsm_status dsm_participant_vote(dsm_participant *participant, dsm_two_phase_vote vote,
                                    dsm_two_phase_outputs *outputs) noexcept
