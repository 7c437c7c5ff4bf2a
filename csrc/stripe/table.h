/* The hash table of one stripe at one node, with open addressing and linear probing.
 *
 * A slot is one word, with 28 bits of the key's hash (the tag) above a 36-bit unit offset. Two
 * small constants mean empty and tombstone. The table's location and capacity share one sealed word
 * of the stripe copy, so a reader gets both in one load. The first word of a table's extent marks
 * it as live, and the slots follow. The smallest table is stored in the copy itself, after the
 * table word, which serves as its mark.
 *
 *   I  slots do not move within a table. A table grows by copying it and publishing one word
 *   I  a live slot names a live object whose hash matches the slot's tag. Anything else is
 *      corruption
 *
 * Readers (read.c) probe without the lock and validate afterwards. All functions here need the
 * lock.
 */
#ifndef DSM_STRIPE_TABLE_H
#define DSM_STRIPE_TABLE_H

#include "object.h"
#include "slab.h"

/* No object lies below the first page that is handed out, so a word up to TOMBSTONE names none. Not
 * 0, and ten bits apart from each other: a zeroed slot is one that lost its key, and does not end
 * the probing, or a later put and delete of a key behind it would bring its old value back. */
#define DSM_SLOT_EMPTY 0x155ull
#define DSM_SLOT_TOMBSTONE 0x2AAull
#define DSM_TABLE_SIZES 20u /* 6 slots to 2^22 - 1 */
#define DSM_TABLE_INLINE 0u
#define DSM_LIVE_ONE (1ull << 22) /* in a copy's `used`; below it, the slots that are not empty */

typedef struct dsm_table {
  dsm_atomic_u64 *slots; /* NULL: no table yet */
  uint64_t offset;       /* of the extent */
  uint32_t capacity;
  unsigned size; /* index of the capacity */
} dsm_table;

typedef struct dsm_found {
  dsm_atomic_u64 *slot; /* of the key, or where it would go; NULL without a table */
  uint64_t slot_word;   /* as read; EMPTY or TOMBSTONE if the key is absent */
  uint64_t offset;      /* of the object; 0 if absent */
  dsm_header header;    /* of the object, if present */
} dsm_found;

/* What a key that is put where it was not found adds to the copy's `used`. */
static inline uint64_t dsm_found_insertion(const dsm_found *found) {
  return DSM_LIVE_ONE + (found->slot_word == DSM_SLOT_EMPTY);
}

static inline uint32_t dsm_table_capacity(unsigned size) {
  return size == DSM_TABLE_INLINE ? DSM_INLINE_SLOTS : (8u << size) - 1;
}

/* Bytes of the table: in the copy for size 0, an extent of a slab up to size 3, a run above. */
static inline uint64_t dsm_table_bytes(unsigned size) {
  return 8ull * (dsm_table_capacity(size) + 1);
}

static inline uint64_t dsm_slot_make(uint64_t offset, uint64_t hash) {
  return offset / DSM_ALLOC_UNIT_BYTES | hash << 36;
}

static inline uint64_t dsm_slot_offset(uint64_t slot) {
  return (slot & ((1ull << 36) - 1)) * DSM_ALLOC_UNIT_BYTES;
}

static inline bool dsm_slot_tagged(uint64_t slot, uint64_t hash) {
  return slot >> 36 == (hash << 36) >> 36 && slot > DSM_SLOT_TOMBSTONE;
}

static inline uint32_t dsm_slot_home(uint64_t hash, uint32_t capacity) {
  return (uint32_t)(((hash >> 20 & UINT32_MAX) * capacity) >> 32);
}

/* Unseals a table word; false if damaged. A word of 0 is no table (slots NULL). */
static inline bool dsm_table_decode(const dsm_space *space, unsigned node, uint32_t stripe,
                                    uint64_t word, dsm_table *out) {
  bool ok;
  dsm_locator locator = dsm_locator_make(node + 1, space->layout.stripe_copies +
                                                       stripe * sizeof(dsm_stripe_copy_shm) +
                                                       offsetof(dsm_stripe_copy_shm, table));
  uint64_t value = dsm_unseal(word, locator, &ok);
  out->size = (unsigned)(value & 63);
  out->offset = (value >> 6) * DSM_ALLOC_UNIT_BYTES;
  if (DSM_UNLIKELY(!ok || out->size >= DSM_TABLE_SIZES)) return false;
  out->capacity = dsm_table_capacity(out->size);
  if (DSM_UNLIKELY(value == 0)) {
    out->slots = NULL;
    return true;
  }
  if (DSM_UNLIKELY(out->offset + dsm_table_bytes(out->size) > space->layout.node_bytes))
    return false;
  out->slots = (dsm_atomic_u64 *)(void *)(space->nodes[node].base + out->offset) + 1;
  return true;
}

static inline dsm_object_shm *dsm_object_at(const dsm_space *space, unsigned node,
                                            uint64_t offset) {
  return (dsm_object_shm *)(void *)(space->nodes[node].base + offset);
}

/* True if header, key and value lie inside the segment. */
static inline bool dsm_object_fits(const dsm_space *space, uint64_t offset,
                                   const dsm_header *header) {
  return (header->flags & ~DSM_OBJECT_FLAGS) == 0 &&
         header->value_offset + header->value_bytes <= space->layout.node_bytes - offset;
}

/* True if the smallest extent of an object, two units, lies inside the segment. */
static inline bool dsm_offset_fits(const dsm_space *space, uint64_t offset) {
  return offset >= space->layout.data &&
         offset + 2 * DSM_ALLOC_UNIT_BYTES <= space->layout.node_bytes;
}

/* For a pass over all slots that has reached `index`: prefetches the header of a later object. */
static inline void dsm_prefetch_ahead(const dsm_space *space, unsigned node, const dsm_table *table,
                                      uint32_t index) {
  const uint32_t distance = 24;
  for (uint32_t i = index ? index + distance : 0; i <= index + distance && i < table->capacity;
       i++) {
    uint64_t offset = dsm_slot_offset(dsm_load_relaxed_u64(&table->slots[i]));
    if (!dsm_offset_fits(space, offset)) continue;
    __builtin_prefetch(space->nodes[node].base + offset);
    __builtin_prefetch(space->nodes[node].base + offset + sizeof(dsm_object_shm) + 15);
  }
}

/* Reads the header at an offset; true if it is a live object's that lies inside the segment. */
static inline bool dsm_object_live(const dsm_space *space, unsigned node, uint64_t offset,
                                   dsm_header *header) {
  if (!dsm_offset_fits(space, offset)) return false;
  dsm_header_read(dsm_object_at(space, node, offset), header);
  return header->version != 0 && dsm_object_fits(space, offset, header);
}

/* The key of such an object, hashed; it borrows the object's bytes. */
static inline dsm_key dsm_object_key(const dsm_space *space, unsigned node, uint64_t offset,
                                     const dsm_header *header) {
  const uint8_t *bytes = (const uint8_t *)dsm_object_at(space, node, offset) + header->key_offset;
  return (dsm_key){bytes, header->key_bytes, header->key_kind, header->region,
                   dsm_key_hash(space, bytes, header->key_bytes, header->key_kind, header->region)};
}

dsm_status dsm_table_read(dsm_call *call, unsigned node, uint32_t stripe, dsm_table *out);

/* Finds the key, or the slot where it would be put. DSM_OK in both cases (see `offset`). */
dsm_status dsm_table_probe(dsm_call *call, unsigned node, uint32_t stripe, const dsm_table *table,
                           const dsm_key *key, dsm_found *out);
/* The same, reading the table's place first. */
dsm_status dsm_table_find(dsm_call *call, unsigned node, uint32_t stripe, const dsm_key *key,
                          dsm_found *out);

/* True if every slot that a look-up of that hash passes names an object with the slot's tag. */
bool dsm_table_way_valid(dsm_call *call, unsigned node, uint32_t stripe, const dsm_table *table,
                         uint64_t hash);

/* Reads and verifies the header and key of the object in a live slot; *key borrows its bytes. */
dsm_status dsm_slot_object(dsm_call *call, unsigned node, uint32_t stripe, uint64_t slot,
                           dsm_header *header, dsm_key *key);

/* The same, and compares the checksums of the object. */
dsm_status dsm_slot_verify(dsm_call *call, unsigned node, uint32_t stripe, uint64_t slot,
                           dsm_header *header, dsm_key *key);

/* Makes sure that so many more keys fit; may replace the table (its own intent), so find again. */
dsm_status dsm_table_reserve(dsm_call *call, unsigned node, uint32_t stripe, uint64_t more,
                             bool *moved);

/* Lists the end of an empty table: the copy goes back to having none. Before dsm_slab_finish. */
void dsm_table_drop(dsm_log *log, unsigned node, uint32_t stripe);

#endif
