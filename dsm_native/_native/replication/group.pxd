# Declarations from the headers in csrc/replica/, which are authoritative.
from dsm_native._native.core cimport (
    dsm_call, dsm_key, dsm_part, dsm_space, dsm_status, dsm_value, uint8_t, uint16_t, uint32_t,
    uint64_t,
)
from libcpp cimport bool as cbool


cdef extern from "base/limits.h" nogil:
    enum:
        DSM_GROUP_SIZE_MAX
        DSM_FIRST_COPY

cdef extern from "base/status.h" nogil:
    enum:
        DSM_BEHIND
        DSM_UNREACHABLE

cdef extern from "stripe/object.h" nogil:
    enum:
        DSM_CODEC_ABSENT
        DSM_CODEC_LOST

cdef extern from "replica/group.h" nogil:
    enum:
        DSM_LEVEL_SEQUENTIAL
    const uint64_t DSM_MEMBER_HALTED
    ctypedef struct dsm_member_shm:
        uint64_t view
        uint64_t driver
    ctypedef struct dsm_replica_state_shm:
        uint64_t traced
        uint64_t led_by
        uint32_t epoch
        uint32_t joined
        dsm_member_shm member
    ctypedef struct dsm_replica:
        dsm_replica_state_shm *state
        uint16_t copy
    ctypedef struct dsm_oplog:
        pass
    ctypedef struct dsm_group:
        uint16_t region
        uint8_t level
        uint8_t replica_count
        uint8_t log_count
        uint8_t conflict
        uint8_t protocol
        uint32_t replication_factor
        dsm_replica replicas[5]
        dsm_oplog logs[6]
    dsm_status dsm_group_open(dsm_call *call, uint16_t region, dsm_group *out) noexcept
    uint64_t dsm_replica_applied(const dsm_replica *replica, unsigned log) noexcept
    cbool dsm_replica_is_usable(const dsm_space *space, const dsm_replica *replica) noexcept
    unsigned dsm_group_node(const dsm_space *space, const dsm_group *group,
                            unsigned replica) noexcept
    unsigned dsm_group_home(const dsm_space *space, const dsm_group *group, unsigned node) noexcept

cdef extern from "replica/merge.h" nogil:
    ctypedef struct dsm_sums_shm:
        uint32_t codec
    enum:
        DSM_MERGE_PARTS

cdef extern from "replica/oplog.h" nogil:
    enum:
        DSM_OP_PUT
        DSM_OP_DELETE
        DSM_OP_ADD
        DSM_OP_CONDITION
        DSM_OP_TRANSACTION
    enum:
        DSM_OP_ARRIVED

    ctypedef struct dsm_op:
        uint64_t sent_ns
        uint64_t stamp
        uint64_t argument
        uint64_t seen[5]
        dsm_key key
        dsm_value value
        dsm_part *parts
        uint64_t position
        uint8_t operation
        uint8_t flags
        uint8_t log

    dsm_status dsm_oplog_read(const dsm_group *group, unsigned log, uint64_t position,
                              dsm_op *out) noexcept
    dsm_status dsm_oplog_tail(dsm_call *call, const dsm_oplog *log, uint64_t *tail) noexcept

cdef extern from "replica/lag.h" nogil:
    ctypedef struct dsm_lag:
        uint64_t records
        uint64_t age_ns
        cbool lost
    void dsm_group_lag(dsm_call *call, const dsm_group *group, unsigned replica,
                       dsm_lag *out) noexcept

cdef extern from "replica/submit.h" nogil:
    dsm_status dsm_submit(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record,
                          uint64_t *result) noexcept
    dsm_status dsm_submit_done(dsm_call *call, const dsm_group *group, unsigned home,
                               dsm_op *record, uint64_t *result) noexcept
    dsm_status dsm_ends(dsm_call *call, const dsm_group *group, unsigned replica, uint64_t *stamps,
                        cbool *behind) noexcept
    dsm_status dsm_reach(dsm_call *call, const dsm_group *group, unsigned replica,
                         const uint64_t *stamps, uint64_t *due_ns) noexcept

cdef extern from "replica/request.h" nogil:
    dsm_status dsm_request_withdraw(dsm_call *call, const dsm_group *group,
                                    const dsm_op *record) noexcept
    uint64_t dsm_requests_ordered(const dsm_space *space, const dsm_group *group,
                                  unsigned replica) noexcept
    int dsm_driver_node(uint64_t address) noexcept
    dsm_status dsm_read_round(dsm_call *call, const dsm_group *group, unsigned home,
                              uint64_t *ticket, uint64_t *stamp) noexcept

cdef extern from "replica/outcome.h" nogil:
    void dsm_outcome_forget(dsm_space *space, const dsm_group *group, const dsm_op *record) noexcept

cdef extern from "replica/append.h" nogil:
    dsm_status dsm_op_acceptable(dsm_call *call, const dsm_group *group, uint64_t tail,
                                 uint64_t waiting, const dsm_op *record) noexcept

cdef extern from "replica/prepared.h" nogil:
    const uint64_t DSM_PREPARED_BLOCKING
    enum:
        DSM_PREPARED_COORDINATOR
        DSM_PREPARED_WORDS
    ctypedef struct dsm_write_shm:
        uint32_t key_bytes
        uint8_t key_kind
        uint8_t codec
        uint8_t operation
        uint64_t value_bytes
    uint32_t dsm_sync_party_self(const dsm_space *space) noexcept

cdef extern from "replica/apply.h" nogil:
    uint64_t dsm_replica_started(const dsm_replica *replica, unsigned log) noexcept
    dsm_status dsm_replica_position(dsm_call *call, const dsm_group *group, unsigned replica,
                                    unsigned log, uint64_t *position) noexcept

cdef extern from "replica/join.h" nogil:
    dsm_status dsm_join_all(dsm_call *call, const dsm_group *group) noexcept

cdef extern from "replica/clock.h" nogil:
    void dsm_clock_reach(const dsm_space *space, uint64_t stamp) noexcept
    uint64_t dsm_clock_now(const dsm_space *space) noexcept
    unsigned dsm_stamp_log(uint64_t stamp) noexcept

cdef extern from "replica/link.h" nogil:
    enum:
        DSM_LINK_DELAY_US_MAX
    ctypedef struct dsm_link:
        uint32_t delay_us
        uint32_t jitter_us
        uint32_t kib_per_s
        uint16_t loss
        uint16_t repeat
        cbool cut
    dsm_link dsm_link_get(const dsm_space *space, unsigned from_, unsigned to) noexcept
    dsm_status dsm_link_set(dsm_call *call, unsigned from_, unsigned to,
                            const dsm_link *link) noexcept
    void dsm_link_heal(const dsm_space *space) noexcept
    cbool dsm_links_clean(const dsm_space *space) noexcept
