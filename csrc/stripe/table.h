/* The hash table of one stripe at one node, with open addressing and linear probing.
 *
 * A slot is one word: 20 bits of the key's hash (the tag), an 8-bit tag of its region, and a 36-bit
 * unit offset. Two small constants mean empty and tombstone. The table's location and capacity
 * share one sealed word of the stripe copy, so a reader gets both in one load. The first word of a
 * table's extent marks it as live, and the slots follow. The smallest table is stored in the copy
 * itself, after the table word, which serves as its mark.
 *
 *   I  slots do not move within a table. A table grows by copying it and publishing one word
 *   I  a live slot names a live object whose key matches both tags. Anything else is corruption
 *
 * Readers (read.c) probe without the lock and validate afterwards. All functions here need the
 * lock.
 */
#ifndef DSM_STRIPE_TABLE_H
#define DSM_STRIPE_TABLE_H

#include "object.h"
#include "slab.h"

/* No object is stored below the first allocatable page, so words up to TOMBSTONE refer to none. The
 * two constants are nonzero and differ in ten bits. A zeroed slot has therefore lost its key, and
 * must not end a probe. Otherwise a put and delete of a key further along the probe path would
 * bring back that key's old value. */
#define DSM_SLOT_EMPTY 0x155ull
#define DSM_SLOT_TOMBSTONE 0x2AAull
#define DSM_TABLE_SIZES 20u /* 6 slots to 2^22 - 1 */
#define DSM_TABLE_INLINE 0u
/* Unit of live slots in `used`; lower bits count non-empty slots. */
#define DSM_LIVE_ONE (1ull << 22)

typedef struct dsm_table {
  dsm_atomic_u64 *slots; /* NULL: no table yet */
  uint64_t offset;       /* of the extent */
  uint32_t capacity;
  unsigned size; /* index of the capacity */
} dsm_table;

typedef struct dsm_found {
  dsm_atomic_u64 *slot; /* the key's slot or insertion point; NULL without a table */
  uint64_t slot_word;   /* as read; EMPTY or TOMBSTONE if the key is absent */
  uint64_t offset;      /* of the object; 0 if absent */
  dsm_header header;    /* of the object, if present */
} dsm_found;

/* The amount by which inserting the key at this slot increases the stripe copy's `used`. */
static inline uint64_t dsm_found_insertion(const dsm_found *found) {
  return DSM_LIVE_ONE + (found->slot_word == DSM_SLOT_EMPTY);
}

static inline uint32_t dsm_table_capacity(unsigned size) {
  return size == DSM_TABLE_INLINE ? DSM_INLINE_SLOTS : (8u << size) - 1;
}

/* The table's size. Size 0 is inline, sizes up to 3 use a slab extent, and larger ones use a
 * run. */
static inline uint64_t dsm_table_bytes(unsigned size) {
  return 8ull * (dsm_table_capacity(size) + 1);
}

/* Never 0, which is the region tag of empty slots and tombstones. */
static inline uint32_t dsm_region_tag(uint16_t region) {
  return region % 255u + 1;
}

static inline uint32_t dsm_slot_region_tag(uint64_t slot) {
  return slot >> 36 & 0xFF;
}

static inline uint64_t dsm_slot_make(uint64_t offset, const dsm_key *key) {
  return offset / DSM_ALLOC_UNIT_BYTES | (uint64_t)dsm_region_tag(key->region) << 36 |
         key->hash << 44;
}

static inline uint64_t dsm_slot_offset(uint64_t slot) {
  return (slot & ((1ull << 36) - 1)) * DSM_ALLOC_UNIT_BYTES;
}

static inline bool dsm_slot_tagged(uint64_t slot, uint64_t hash) {
  return slot >> 44 == (hash << 44) >> 44 && slot > DSM_SLOT_TOMBSTONE;
}

/* True if both tags of a live slot are those of the key. A lookup needs only dsm_slot_tagged. */
static inline bool dsm_slot_matches(uint64_t slot, const dsm_key *key) {
  return slot >> 36 == dsm_slot_make(0, key) >> 36;
}

static inline uint32_t dsm_slot_home(uint64_t hash, uint32_t capacity) {
  return (uint32_t)(((hash >> 20 & UINT32_MAX) * capacity) >> 32);
}

/* Decodes a table word. False if it is corrupt. A value of 0 means no table, and slots is NULL. */
static inline bool dsm_table_decode(const dsm_space *space, unsigned node, uint32_t stripe,
                                    uint64_t word, dsm_table *out) {
  bool ok;
  dsm_locator locator = dsm_locator_make(node + 1, dsm_space_copy_offset(space, node, stripe) +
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

/* True if the header, key and value are inside the segment. */
static inline bool dsm_object_fits(const dsm_space *space, uint64_t offset,
                                   const dsm_header *header) {
  return (header->flags & ~DSM_OBJECT_FLAGS) == 0 &&
         header->value_offset + header->value_bytes <= space->layout.node_bytes - offset;
}

/* True if the smallest object extent, which has two units, is inside the segment. */
static inline bool dsm_offset_fits(const dsm_space *space, uint64_t offset) {
  return offset >= space->layout.data &&
         offset + 2 * DSM_ALLOC_UNIT_BYTES <= space->layout.node_bytes;
}

/* Prefetches the header and the start of the key of a slot's object, if it has one. */
static inline void dsm_prefetch_object(const dsm_space *space, unsigned node, uint64_t slot) {
  uint64_t offset = dsm_slot_offset(slot);
  if (!dsm_offset_fits(space, offset)) return;
  __builtin_prefetch(space->nodes[node].base + offset);
  __builtin_prefetch(space->nodes[node].base + offset + sizeof(dsm_object_shm) + 15);
}

/* For a pass over all slots that has reached `index`: prefetches the header of a later object. */
static inline void dsm_prefetch_ahead(const dsm_space *space, unsigned node, const dsm_table *table,
                                      uint32_t index) {
  const uint32_t distance = 24;
  for (uint32_t i = index ? index + distance : 0; i <= index + distance && i < table->capacity; i++)
    dsm_prefetch_object(space, node, dsm_load_relaxed_u64(&table->slots[i]));
}

/* Reads the header at `offset`. True if the object is live and inside the segment. */
static inline bool dsm_object_live(const dsm_space *space, unsigned node, uint64_t offset,
                                   dsm_header *header) {
  if (!dsm_offset_fits(space, offset)) return false;
  dsm_header_read(dsm_object_at(space, node, offset), header);
  return header->version != 0 && dsm_object_fits(space, offset, header);
}

/* Returns a live object's key with its hash. The key borrows the object's bytes. */
static inline dsm_key dsm_object_key(const dsm_space *space, unsigned node, uint64_t offset,
                                     const dsm_header *header) {
  const uint8_t *bytes = (const uint8_t *)dsm_object_at(space, node, offset) + header->key_offset;
  return (dsm_key){bytes, header->key_bytes, header->key_kind, header->region,
                   dsm_key_hash(space, bytes, header->key_bytes, header->key_kind, header->region)};
}

dsm_status dsm_table_read(dsm_call *call, unsigned node, uint32_t stripe, dsm_table *out);

/* Finds the key or its insertion point. Returns DSM_OK in both cases; see `offset`. */
dsm_status dsm_table_probe(dsm_call *call, unsigned node, uint32_t stripe, const dsm_table *table,
                           const dsm_key *key, dsm_found *out);
/* Like dsm_table_probe, but reads the table word first. */
dsm_status dsm_table_find(dsm_call *call, unsigned node, uint32_t stripe, const dsm_key *key,
                          dsm_found *out);

/* True if every slot on the hash's probe path refers to an object that matches the slot's tag. */
bool dsm_table_way_valid(dsm_call *call, unsigned node, uint32_t stripe, const dsm_table *table,
                         uint64_t hash);

/* Reads and verifies the header and key of the object in a live slot; *key borrows its bytes. */
dsm_status dsm_slot_object(dsm_call *call, unsigned node, uint32_t stripe, uint64_t slot,
                           dsm_header *header, dsm_key *key);

/* Like dsm_slot_object, but also verifies the object's checksums. */
dsm_status dsm_slot_verify(dsm_call *call, unsigned node, uint32_t stripe, uint64_t slot,
                           dsm_header *header, dsm_key *key);

/* Ensures that `more` additional keys fit. It may replace the table in a separate intent, and the
 * caller must then repeat its lookups. */
dsm_status dsm_table_reserve(dsm_call *call, unsigned node, uint32_t stripe, uint64_t more,
                             bool *moved);

/* Whether deletes have left the table far too large. It is only a hint without the lock. */
bool dsm_table_oversized(dsm_call *call, unsigned node, uint32_t stripe);
/* Replaces an oversized table by one that suits its keys. */
dsm_status dsm_table_shrink(dsm_call *call, unsigned node, uint32_t stripe);

/* Lists the stores that remove an empty table. Call it before dsm_slab_finish. */
void dsm_table_drop(dsm_log *log, unsigned node, uint32_t stripe);

#endif
