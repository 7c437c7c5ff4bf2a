"""Mirror of csrc/proto/failure_detector.h."""

from libc.stdint cimport int32_t, uint32_t, uint64_t


cdef extern from "base/status.h" nogil:
    ctypedef enum dsm_status:
        DSM_OK
    const char *dsm_status_message(dsm_status status) noexcept


cdef extern from "proto/failure_detector.h" nogil:
    ctypedef struct dsm_local_health:
        uint32_t score
        uint32_t score_max

    void dsm_local_health_init(dsm_local_health *health, uint32_t score_max) noexcept
    void dsm_local_health_note(dsm_local_health *health, int32_t delta) noexcept
    uint64_t dsm_local_health_stretch_us(const dsm_local_health *health,
                                         uint64_t timeout_us) noexcept

    ctypedef struct dsm_observer:
        dsm_local_health health

    void dsm_observer_init(dsm_observer *observer, uint64_t period_us, uint32_t score_max,
                           uint64_t now_us) noexcept
    uint64_t dsm_observer_tick(dsm_observer *observer, uint64_t now_us) noexcept

    ctypedef struct dsm_detector_options:
        uint64_t interval_us
        uint32_t missed_suspected
        uint32_t missed_dead

    ctypedef struct dsm_detector:
        uint64_t incarnation
        uint32_t state

    dsm_status dsm_detector_init(dsm_detector *detector, uint64_t incarnation,
                                 const dsm_detector_options *options, uint64_t now_us) noexcept
    bint dsm_detector_beat(dsm_detector *detector, uint64_t incarnation,
                           uint64_t now_us) noexcept
    bint dsm_detector_check(dsm_detector *detector, const dsm_local_health *health,
                            uint64_t now_us) noexcept
    void dsm_detector_forgive(dsm_detector *detector, uint64_t stall_us,
                              uint64_t now_us) noexcept
