# Declarations of csrc/cache/, which is the reference.
from libcpp cimport bool as cbool

from dsm_native._native.core cimport (
    dsm_call, dsm_key, dsm_os_process, dsm_part, dsm_space, dsm_status, int64_t, uint8_t, uint16_t,
    uint32_t, uint64_t,
)


cdef extern from "cache/entry.h" nogil:
    enum:
        DSM_CODEC_ENTRY
        DSM_ENTRY_UNKNOWN
        DSM_ENTRY_PRESENT
        DSM_ENTRY_ABSENT
        DSM_ENTRY_STATE
        DSM_ENTRY_DIRTY
        DSM_ENTRY_WRAPPED
        DSM_ENTRY_OWN_TTL
        DSM_HOLDER_LOAD
        DSM_KEY_BYTES_MAX
    int64_t DSM_CACHE_NEVER
    ctypedef struct dsm_trailer_shm:
        int64_t fresh
        int64_t expires
        uint32_t ticket
        uint8_t codec
        uint8_t flags
        uint16_t holder_count
    ctypedef struct dsm_holder_shm:
        uint32_t purpose
        uint32_t pid
        uint64_t start_ticks
        uint64_t serial
    ctypedef struct dsm_entry:
        dsm_trailer_shm trailer
        const uint8_t *value
        uint64_t value_bytes
    cbool dsm_entry_parse(uint8_t codec, const uint8_t *data, uint64_t length,
                          dsm_entry *out) noexcept
    dsm_holder_shm dsm_entry_holder(const dsm_entry *entry, uint32_t index) noexcept
    unsigned dsm_entry_state(const dsm_trailer_shm *trailer) noexcept
    cbool dsm_entry_usable(const dsm_trailer_shm *trailer, int64_t now) noexcept


cdef extern from "cache/tickets.h" nogil:
    enum:
        DSM_CACHE_DISPOSABLE
        DSM_CACHE_YIELDS
        DSM_CACHE_RESTORING
    ctypedef enum dsm_queue:
        DSM_QUEUE_DIRTY
        DSM_QUEUE_RETRY
        DSM_QUEUE_COUNT
    ctypedef enum dsm_bound_kind:
        DSM_BOUND_NONE
        DSM_BOUND_ENTRIES
        DSM_BOUND_BYTES
    ctypedef struct dsm_bound:
        dsm_bound_kind kind
        uint64_t limit
    ctypedef struct dsm_cache:
        int64_t shift
    dsm_status dsm_cache_open(dsm_call *call, uint32_t region, uint32_t replicas, uint32_t traits,
                              dsm_cache *out) noexcept
    void dsm_cache_set_traits(const dsm_space *space, const dsm_cache *cache,
                              uint32_t traits) noexcept
    void dsm_cache_set_shift(const dsm_space *space, dsm_cache *cache, int64_t shift) noexcept
    cbool dsm_cache_yields(const dsm_space *space, const dsm_cache *cache) noexcept
    cbool dsm_cache_listened(const dsm_space *space, const dsm_cache *cache) noexcept
    void dsm_cache_listen(const dsm_space *space, const dsm_cache *cache) noexcept
    dsm_bound dsm_cache_bound(const dsm_space *space, const dsm_cache *cache) noexcept
    dsm_status dsm_cache_set_bound(dsm_call *call, dsm_cache *cache, dsm_bound bound) noexcept
    uint64_t dsm_cache_weight(const dsm_space *space, const dsm_cache *cache) noexcept
    uint32_t dsm_cache_count(const dsm_space *space, const dsm_cache *cache,
                             dsm_queue queue) noexcept
    void dsm_ticket_count_read(const dsm_space *space, dsm_cache *cache, uint32_t number) noexcept
    dsm_status dsm_tickets_list_dirty(dsm_call *call, dsm_cache *cache, uint32_t delay_ms,
                                      cbool everything, uint32_t *numbers, uint32_t capacity,
                                      uint32_t *count) noexcept
    dsm_status dsm_tickets_check(dsm_call *call, dsm_cache *cache, uint32_t *used) noexcept
    dsm_os_process dsm_participant_process(const void *slot) noexcept
    void *dsm_space_participant(const dsm_space *space, uint32_t index) noexcept


cdef extern from "cache/prefetch.h" nogil:
    void dsm_cache_fetch_heads(const dsm_space *space, const dsm_cache *cache,
                               uint64_t hash) noexcept

cdef extern from "cache/quota.h" nogil:
    dsm_status dsm_quota_trim(dsm_call *call, dsm_cache *cache) noexcept


cdef extern from "cache/reclaim.h" nogil:
    cbool dsm_cache_sweep(dsm_space *space, dsm_cache *cache, uint32_t count) noexcept
    cbool dsm_cache_sweep_wanted(const dsm_space *space, dsm_cache *cache) noexcept
    void dsm_cache_sweep_restart(const dsm_space *space, const dsm_cache *cache) noexcept
    dsm_status dsm_cache_dirty_key(dsm_call *call, dsm_cache *cache, uint32_t ticket,
                                   uint8_t *buffer, dsm_key *out) noexcept


cdef extern from "cache/write.h" nogil:
    enum:
        DSM_CACHE_EXTRA_PARTS
    ctypedef enum dsm_cache_operation:
        DSM_CACHE_PUT
        DSM_CACHE_PUT_IF_ABSENT
        DSM_CACHE_PUT_IF_VACANT
        DSM_CACHE_ADD
        DSM_CACHE_ADD_IF_PRESENT
        DSM_CACHE_AMEND
        DSM_CACHE_ADOPT
        DSM_CACHE_MARK_SAVED
        DSM_CACHE_POSTPONE
        DSM_CACHE_REINDEX
        DSM_CACHE_DELETE
    ctypedef struct dsm_cache_request:
        dsm_cache_operation operation
        uint64_t if_version
        dsm_part *parts
        uint32_t part_count
        uint64_t length
        dsm_trailer_shm trailer
        const dsm_holder_shm *holders
        int64_t delta
        int64_t now
        cbool unexpired
        cbool fills, prefetched, optional, exceeds_quota
        uint64_t version
        int64_t counter
        uint32_t backlog_ms
    dsm_status dsm_cache_write(dsm_call *call, dsm_cache *cache, const dsm_key *key,
                               dsm_cache_request *request) noexcept
    dsm_status dsm_cache_peek(dsm_call *call, const dsm_key *key, dsm_trailer_shm *out) noexcept
