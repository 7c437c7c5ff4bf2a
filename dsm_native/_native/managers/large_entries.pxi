# Reads and deletes many large entries, each of which is an object of its own.
#
# Each step runs for a batch of objects before the next one, so that their cache misses overlap.
from dsm_native._native.core cimport (
    DSM_ANY_VERSION, dsm_ahead, dsm_ahead_heads, dsm_ahead_objects, dsm_ahead_slots, dsm_fast_read,
    dsm_fast_read_codec, dsm_fast_read_head, dsm_fast_read_object, dsm_fast_read_slot,
    dsm_fast_read_table, dsm_read_unpin, dsm_space,
)
from dsm_native._native.regions.reader cimport BATCH
from dsm_native._native.regions.region cimport OP_DELETE, Change, RegionCore
from dsm_native._native.values.codec cimport CODEC_BYTES, CODEC_TEXT

from dsm_native.exceptions import DSMError

cdef extern from *:
    """
    /* As dsm_fast_read_valid, but without the checksum, which needs the whole value. */
    static inline bool dsm__is_unchanged(const dsm_space *space, const dsm_fast_read *found) {
      dsm_fence_acquire();
      return dsm_load_relaxed_u64(&found->copy->gen) == found->gen_word &&
             dsm_load_relaxed_u64(dsm_space_route(space, found->stripe)) == found->route_word &&
             dsm_space_current(space, found->epoch);
    }
    """
    bint is_unchanged "dsm__is_unchanged"(const dsm_space *space, const dsm_fast_read *found)

cdef enum:
    PREVIEW_BYTES = 96

# The start of a large entry that is a string or bytes.
cdef struct Preview:
    size_t size  # of the whole entry, or 0 if there is no preview
    bint is_text
    char data[PREVIEW_BYTES]


cdef inline void fill_preview(Preview *preview, uint8_t codec, const uint8_t *data,
                              size_t size) noexcept:
    if size >= PREVIEW_BYTES and codec in (CODEC_TEXT, CODEC_BYTES):
        preview.size, preview.is_text = size, codec == CODEC_TEXT
        memcpy(preview.data, data, PREVIEW_BYTES)


cdef void read_pinned_preview(dsm_space *space, const dsm_key *key, Preview *preview) noexcept:
    cdef dsm_read found
    cdef dsm_call call = dsm_call_make(space, 0)
    if (dsm_read_begin(&call, key, &found) == DSM_OK and found.header.flags & DSM_OBJECT_ALIGNED
            and found.header.value_bytes > SMALL_BYTES and dsm_read_pin(&call, &found) == DSM_OK):
        fill_preview(preview, found.header.codec, dsm_read_value(space, &found),
                     found.header.value_bytes)
        dsm_read_unpin(space, &found)


cdef int read_previews(RegionReader region, const char **cells, size_t length,
                       Preview *previews) except -1:
    # Fills the previews of the references to whole objects among at most BATCH cells.
    cdef dsm_key keys[BATCH]
    cdef unsigned char scratch[BATCH][8]
    cdef dsm_fast_read found[BATCH]
    cdef Preview *targets[BATCH]
    cdef size_t at, count = 0
    region_ready(region)
    cdef dsm_space *space = region.handle.space
    for at in range(length):
        if cells[at][0] == CELL_REFERENCE and not is_shelved(read_word(cells[at])):
            encode_own_key(region, read_word(cells[at]), scratch[count], keys + count)
            dsm_fast_read_head(space, keys + count, found + count)
            previews[at].size, targets[count] = 0, previews + at
            count += 1
    for at in range(count):
        dsm_fast_read_table(space, keys + at, found + at)
    for at in range(count):
        dsm_fast_read_slot(space, keys + at, found + at)
    for at in range(count):
        if dsm_fast_read_object(space, keys + at, found + at):
            fill_preview(targets[at], dsm_fast_read_codec(found + at), found[at].value,
                         found[at].value_bytes)
            if not is_unchanged(space, found + at):
                targets[at].size = 0
        else:
            read_pinned_preview(space, keys + at, targets[at])
    return 0


def delete_objects(RegionCore region not None, list numbers not None):
    """Delete objects without waiting. Returns the numbers of those for which that failed."""
    cdef dsm_key keys[BATCH]
    cdef unsigned char scratch[BATCH][8]
    cdef dsm_ahead ahead[BATCH]
    cdef Change change
    cdef Py_ssize_t at, start
    cdef list batch, failed = []
    for start in range(0, len(numbers), BATCH):
        batch = numbers[start:start + BATCH]
        region_ready(region)
        for at in range(len(batch)):
            encode_own_key(region, <int64_t>batch[at], scratch[at], keys + at)
            dsm_ahead_heads(ahead + at, region.handle.space, keys[at].hash)
        for at in range(len(batch)):
            dsm_ahead_slots(ahead + at, region.handle.space)
        for at in range(len(batch)):
            dsm_ahead_objects(ahead + at, region.handle.space)
        for at in range(len(batch)):
            region_ready(region)
            change.kind, change.prefetched, change.key = OP_DELETE, True, keys + at
            change.condition.replicas = region.replication_factor
            change.condition.if_version = DSM_ANY_VERSION
            try:
                region.change(&change, batch[at], 0)
            except DSMError:
                failed.append(batch[at])
    return failed
