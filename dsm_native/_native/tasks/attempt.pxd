# Declarations from csrc/mem/attempt.h.
from dsm_native._native.core cimport uint64_t
from libcpp cimport bool as cbool


cdef extern from "mem/attempt.h" nogil:
    ctypedef struct dsm_attempt_shm:
        pass
    ctypedef enum dsm_attempt_phase:
        DSM_ATTEMPT_QUEUED
        DSM_ATTEMPT_RETURNED
    ctypedef enum dsm_attempt_verdict:
        DSM_VERDICT_WANTED
        DSM_VERDICT_UNWANTED
        DSM_VERDICT_DOOMED
    dsm_attempt_phase dsm_attempt_phase_of(uint64_t state) noexcept
    uint64_t dsm_attempt_time_of(uint64_t state) noexcept
    dsm_attempt_verdict dsm_attempt_verdict_of(uint64_t state) noexcept
    uint64_t dsm_attempt_serial(const dsm_attempt_shm *attempt) noexcept
    uint64_t dsm_attempt_read(const dsm_attempt_shm *attempt, uint64_t serial) noexcept
    cbool dsm_attempt_has_started(const dsm_attempt_shm *attempt, uint64_t serial) noexcept
    void dsm_attempt_queue(dsm_attempt_shm *attempt, uint64_t serial) noexcept
    void dsm_attempt_release(dsm_attempt_shm *attempt) noexcept
    cbool dsm_attempt_revoke(dsm_attempt_shm *attempt, uint64_t serial) noexcept
    cbool dsm_attempt_interrupt(dsm_attempt_shm *attempt, uint64_t serial) noexcept
    uint64_t dsm_attempt_expire(dsm_attempt_shm *attempt, uint64_t serial, uint64_t timeout_ns,
                                uint64_t now_ns) noexcept
    cbool dsm_attempt_doom(dsm_attempt_shm *attempt, uint64_t serial) noexcept
    cbool dsm_attempt_claim(dsm_attempt_shm *attempt, uint64_t serial, uint64_t now_ns) noexcept
    dsm_attempt_verdict dsm_attempt_start(dsm_attempt_shm *attempt, uint64_t serial,
                                          uint64_t now_ns) noexcept
    dsm_attempt_verdict dsm_attempt_finish(dsm_attempt_shm *attempt, uint64_t serial) noexcept
    dsm_attempt_verdict dsm_attempt_resume(dsm_attempt_shm *attempt, uint64_t serial,
                                           uint64_t now_ns) noexcept
