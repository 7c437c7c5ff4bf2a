# Declarations from csrc/hashtable/.

cdef extern from "os/os_growing_file.h" nogil:
    ctypedef struct dsm_os_segment:
        pass
    dsm_status dsm_os_growing_file_adopt(int descriptor, dsm_os_segment *out) noexcept


cdef extern from "hashtable/batch.h" nogil:
    const uint64_t DSM_HT_FIRST_BYTES, DSM_HT_KEY_BYTES_MAX
    ctypedef enum dsm_ht_key_type:
        DSM_HT_INT64
        DSM_HT_UINT64
        DSM_HT_STRING
    ctypedef struct dsm_ht_shm:
        uint64_t backed
    ctypedef struct dsm_ht:
        dsm_ht_shm *shared
    dsm_status dsm_ht_open(dsm_ht *table, const dsm_os_segment *file) noexcept
    dsm_status dsm_ht_create(dsm_ht *table, dsm_ht_key_type key_type, cbool is_float,
                             uint64_t seed) noexcept
    void dsm_ht_close(dsm_ht *table) noexcept
    dsm_status dsm_ht_count(dsm_ht *table, uint32_t wait_ms, uint64_t *out) noexcept
    dsm_status dsm_ht_clear(dsm_ht *table, uint32_t wait_ms) noexcept

    ctypedef enum dsm_ht_operation:
        DSM_HT_ADD
        DSM_HT_MINIMUM
        DSM_HT_MAXIMUM
        DSM_HT_PUT
        DSM_HT_CLAIM
        DSM_HT_GET
        DSM_HT_CONTAINS
        DSM_HT_DELETE
    ctypedef struct dsm_ht_string:
        const uint8_t *bytes
        uint64_t length
    ctypedef struct dsm_ht_request:
        dsm_ht_operation operation
        uint64_t count
        const uint64_t *keys
        const uint8_t *strings
        const uint64_t *values
        uint64_t value
        uint64_t *results
        uint8_t *flags
        dsm_ht_string once
    ctypedef struct dsm_ht_batch:
        dsm_ht_request request
        cbool has_changed
    void dsm_ht_batch_begin(dsm_ht_batch *batch, dsm_ht *table) noexcept
    dsm_status dsm_ht_batch_run(dsm_ht_batch *batch, uint32_t wait_ms) noexcept
    uint64_t dsm_ht_batch_find_failed(const dsm_ht_batch *batch) noexcept
    void dsm_ht_batch_end(dsm_ht_batch *batch) noexcept


cdef extern from "hashtable/listing.h" nogil:
    ctypedef struct dsm_ht_listing:
        uint64_t limit, count
        uint64_t *keys
        uint64_t *values
        uint8_t *strings
    dsm_status dsm_ht_listing_run(dsm_ht_listing *listing, dsm_ht *table, uint32_t wait_ms) noexcept
    void dsm_ht_listing_end(dsm_ht_listing *listing) noexcept
