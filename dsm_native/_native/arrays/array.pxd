# Declarations of the headers in csrc/array/, and of the class that the array bindings share.
from libc.stdint cimport uint32_t, uint64_t
from libcpp cimport bool as cbool

from dsm_native._native.core cimport (
    dsm_call, dsm_check_report, dsm_check_callback, dsm_cluster, dsm_fault, dsm_space, dsm_status,
)
from dsm_native._native.cluster.handle cimport Handle


cdef extern from "array/array.h" nogil:
    enum:
        DSM_ARRAYS_MAX
        DSM_ARRAY_DIMENSIONS_MAX
        DSM_ARRAY_DESCRIPTION_MAX
        DSM_ARRAY_SEGMENT_NAME_BYTES
    ctypedef struct dsm_array_geometry_shm:
        uint64_t segment_number
        uint64_t data_bytes
        uint64_t item_bytes
        uint64_t tile_bytes
        uint64_t tile_count
        uint32_t copies
        uint32_t replicas
        uint32_t undo
        uint32_t fortran
        uint32_t dimensions
        uint32_t description_bytes
        uint64_t shape[64]
    ctypedef struct dsm_array:
        dsm_array_geometry_shm geometry
        uint64_t number
        uint32_t entry
        uint32_t lost
        uint32_t unnamed
        uint64_t data
    dsm_status dsm_array_create(dsm_call *call, const dsm_array_geometry_shm *geometry,
                                const char *description, dsm_array *out) noexcept
    dsm_status dsm_array_open(dsm_call *call, uint32_t entry, uint64_t segment_number,
                              dsm_array *out) noexcept
    dsm_status dsm_array_inspect(dsm_call *call, uint32_t entry, uint64_t number,
                                 dsm_array *out) noexcept
    void dsm_array_segment_name(char *out, const dsm_space *space, uint64_t number,
                                uint32_t copy) noexcept
    void dsm_array_close(dsm_array *array) noexcept
    unsigned char *dsm_array_data(const dsm_array *array, uint32_t copy) noexcept
    const char *dsm_array_description(const dsm_array *array) noexcept
    void dsm_array_raw(const dsm_array *array) noexcept
    cbool dsm_array_is_raw(const dsm_array *array) noexcept


cdef extern from "array/array_directory.h" nogil:
    dsm_status dsm_array_find(dsm_call *call, const char *name, uint32_t name_bytes,
                              uint32_t *entry, uint64_t *segment_number) noexcept
    dsm_status dsm_array_reserve_new(dsm_call *call, const char *name, uint32_t name_bytes,
                                     uint32_t *entry, uint64_t *segment_number) noexcept
    dsm_status dsm_array_reserve(dsm_call *call, uint32_t entry, uint64_t current,
                                 uint64_t *segment_number) noexcept
    dsm_status dsm_array_publish(dsm_call *call, uint32_t entry, uint64_t segment_number) noexcept
    dsm_status dsm_array_complete(dsm_call *call, uint32_t entry) noexcept
    uint64_t dsm_array_current(const dsm_space *space, uint32_t entry) noexcept
    uint32_t dsm_array_entries(const dsm_space *space) noexcept
    cbool dsm_array_entry_name(const dsm_space *space, uint32_t entry, char *name,
                               uint32_t *name_bytes) noexcept


cdef extern from "array/array_session.h" nogil:
    ctypedef struct dsm_array_block:
        uint32_t session
        cbool accepts_torn
        cbool excludes_only
        uint64_t first
        uint64_t last
        uint64_t low
        uint64_t high
    dsm_array_block dsm_array_block_make(const dsm_array *array, uint64_t low,
                                         uint64_t high) noexcept
    dsm_status dsm_array_write_begin(dsm_call *call, const dsm_array *array,
                                     dsm_array_block *block) noexcept
    dsm_status dsm_array_read_begin(dsm_call *call, const dsm_array *array,
                                    dsm_array_block *block) noexcept
    dsm_status dsm_array_write_publish(dsm_call *call, const dsm_array *array,
                                       dsm_array_block *block, uint64_t *pages) noexcept
    dsm_status dsm_array_write_restore(dsm_call *call, const dsm_array *array,
                                       dsm_array_block *block) noexcept
    void dsm_array_cancel(const dsm_array *array, dsm_array_block *block) noexcept
    void dsm_array_replicate(const dsm_array *array) noexcept


cdef extern from "array/array_read.h" nogil:
    ctypedef struct dsm_array_target:
        void *start
        uint64_t period, width
    uint64_t dsm_array_target_bytes(dsm_array_target target, uint64_t length) noexcept
    dsm_status dsm_array_snapshot_try(dsm_call *call, const dsm_array *array, uint64_t low,
                                      uint64_t high, dsm_array_target target) noexcept
    dsm_status dsm_array_snapshot_nested(dsm_call *call, const dsm_array *array, uint64_t low,
                                         uint64_t high, dsm_array_target target,
                                         uint32_t tries) noexcept
    dsm_status dsm_array_snapshot_held(dsm_call *call, const dsm_array *array,
                                       const dsm_array_block *block,
                                       dsm_array_target target) noexcept
    uint64_t dsm_array_tile_version(const dsm_array *array, uint64_t tile) noexcept
    uint32_t dsm_array_tile_torn(const dsm_array *array, uint64_t tile) noexcept
    ctypedef struct dsm_array_usage:
        uint64_t writers
        uint64_t readers
        uint64_t torn
    void dsm_array_usage_read(const dsm_array *array, dsm_array_usage *out) noexcept


cdef extern from "array/array_check.h" nogil:
    dsm_status dsm_array_check(dsm_call *call, const dsm_array *array, cbool repair,
                               dsm_check_callback *on_fault, void *context,
                               dsm_check_report *report) noexcept


cdef extern from "array/array_repair.h" nogil:
    ctypedef struct dsm_array_repaired:
        uint32_t copies
        uint64_t bytes
    dsm_status dsm_array_repair(dsm_call *call, uint32_t entry, uint64_t number,
                                dsm_array_repaired *done) noexcept


cdef class OpenBlocks:
    cdef void *first  # of a list of ArrayBlocks, which holds no references to them
    cdef object __weakref__


cdef class ArrayMap:
    cdef readonly Handle handle
    cdef readonly str name
    cdef dsm_cluster *cluster
    cdef dsm_array array
    cdef bint mapped
    cdef OpenBlocks open_blocks  # None until the first block

    @staticmethod
    cdef ArrayMap make(Handle handle, str name)
    cdef bint is_current(self) except -1
    cdef object open_block(self, uint64_t low, uint64_t high, bint writes, object timeout,
                           bint accepts_torn, bint excludes_only)
    cdef object snapshot_held(self, uint64_t low, uint64_t high, dsm_array_target target, timeout)
    cdef bint copied(self, dsm_status status, const dsm_fault *fault) except -1
    cdef bint repaired(self, dsm_status status, const dsm_fault *fault) except -1
