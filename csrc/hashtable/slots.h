/* The slots of a shard, and the search for a key.
 *
 * A slot is a *word* and a value. The word of an empty slot is 0. That of an integer is its hash,
 * which is reversible, without the bits that select the shard. That of a string has the top half of
 * the hash, and the position of the string in the shard's `keys`. Such a string starts with its
 * length, and is padded to a multiple of four bytes. Bit 0 of a word is clear (once.h).
 *
 * A search starts at a *bucket* of four slots, which is one cache line. Its position grows with the
 * product of the hash and the shard's salt, so a rebuild writes nearly in order. Keys that arrive
 * in the order of a larger array would pile up in a smaller one. Each table therefore has its own
 * seed, and a shard that shrinks gets a new salt.
 *
 * The caller holds the shard's lock.
 */
#ifndef DSM_HASHTABLE_SLOTS_H
#define DSM_HASHTABLE_SLOTS_H

#include "../base/hash.h"
#include "paged.h"

#define DSM_HT_INLINE static inline __attribute__((always_inline))
#define DSM_HT_KEY_BYTES_MAX (UINT64_C(1) << 30)
#define DSM_HT_SHARD_KEY_BYTES_MAX (UINT64_C(1) << 33)
#define DSM_HT_BUCKET_SLOTS 4u
#define DSM_HT_GATHERED_SLOTS 128u /* they are in one page */
#define DSM_HT_TOP_HALF (~UINT64_C(0) << 32)
#define DSM__HT_MIX UINT64_C(0xD6E8FEB86659FD93)
#define DSM__HT_UNMIX UINT64_C(0xCFEE444D8B59A89B)

_Static_assert(DSM__HT_MIX *DSM__HT_UNMIX == 1, "one product undoes the other");

typedef struct dsm_ht_slot_shm {
  uint64_t word, value;
} dsm_ht_slot_shm;

typedef struct dsm_ht_string {
  const uint8_t *bytes;
  uint64_t length;
} dsm_ht_string;

/* What a search needs of a shard. A change of its arrays invalidates it. */
typedef struct dsm_ht_view {
  const dsm_ht *table;
  dsm_ht_pages slots, keys;
  uint64_t capacity, salt;
} dsm_ht_view;

DSM_HT_INLINE dsm_ht_view dsm_ht_view_of(const dsm_ht *table, const dsm_ht_shard_shm *shard) {
  return (dsm_ht_view){table, dsm_ht_pages_of(table, shard->slots),
                       dsm_ht_pages_of(table, shard->keys), shard->capacity, shard->salt};
}

DSM_HT_INLINE uint64_t dsm__ht_scramble(uint64_t bits, uint64_t factor) {
  bits = (bits ^ bits >> 32) * factor;
  bits = (bits ^ bits >> 32) * factor;
  return bits ^ bits >> 32;
}

DSM_HT_INLINE uint64_t dsm_ht_hash_integer(uint64_t key, uint64_t seed) {
  return dsm__ht_scramble(key ^ seed, DSM__HT_MIX);
}

DSM_HT_INLINE uint64_t dsm_ht_integer_of(uint64_t word, unsigned shard, uint64_t seed) {
  return dsm__ht_scramble(dsm_round_down(word, DSM_HT_SHARDS) | shard, DSM__HT_UNMIX) ^ seed;
}

/* The part of a word that depends only on the hash. It is not 0. */
DSM_HT_INLINE uint64_t dsm_ht_tag(uint64_t hash_or_word, bool has_strings) {
  return has_strings ? (hash_or_word & DSM_HT_TOP_HALF) | UINT64_C(1) << 32
                     : dsm_round_down(hash_or_word, DSM_HT_SHARDS) | 2;
}

DSM_HT_INLINE uint64_t dsm_ht_string_word(uint64_t tag, uint64_t offset) {
  return tag | offset / 2;
}

DSM_HT_INLINE uint64_t dsm_ht_string_offset(uint64_t word) {
  return (word & ~DSM_HT_TOP_HALF) * 2;
}

DSM_HT_INLINE uint32_t *dsm_ht_string_header(const dsm_ht_view *view, uint64_t word) {
  return dsm_ht_at(view->table, view->keys, dsm_ht_string_offset(word));
}

/* The bytes that a string takes in `keys`. */
DSM_HT_INLINE uint64_t dsm_ht_string_bytes(uint64_t length) {
  return dsm_round_up(sizeof(uint32_t) + length, sizeof(uint32_t));
}

DSM_HT_INLINE uint64_t dsm_ht_home(const dsm_ht_view *view, uint64_t tag) {
  __extension__ unsigned __int128 product = (unsigned __int128)(tag * view->salt) * view->capacity;
  return dsm_round_down((uint64_t)(product >> 64), DSM_HT_BUCKET_SLOTS);
}

DSM_HT_INLINE uint64_t dsm_ht_next(const dsm_ht_view *view, uint64_t index) {
  return index + 1 == view->capacity ? 0 : index + 1;
}

DSM_HT_INLINE dsm_ht_slot_shm *dsm_ht_slot(const dsm_ht_view *view, uint64_t index) {
  return dsm_ht_at(view->table, view->slots, index * sizeof(dsm_ht_slot_shm));
}

/* The first slot of a bucket that is empty or has the tag, or else the last one. It has no branch,
 * because the CPU cannot predict the position. */
DSM_HT_INLINE dsm_ht_slot_shm *dsm_ht_guess(dsm_ht_slot_shm *bucket, uint64_t tag,
                                            bool has_strings) {
  uint64_t skipped = 0, mask = has_strings ? DSM_HT_TOP_HALF : UINT64_MAX;
  for (uint64_t i = 0, is_other = 1; i + 1 < DSM_HT_BUCKET_SLOTS; i++) {
    is_other &= (bucket[i].word != 0) & ((bucket[i].word & mask) != tag);
    skipped += is_other;
  }
  return bucket + skipped;
}

/* Copies the used ones of the next DSM_HT_GATHERED_SLOTS slots, and returns their number. It has no
 * branch for a slot, which the CPU would often mispredict. */
DSM_HT_INLINE unsigned dsm_ht_gather(const dsm_ht_view *view, uint64_t first,
                                     dsm_ht_slot_shm *used) {
  const dsm_ht_slot_shm *slots = dsm_ht_slot(view, first);
  unsigned count = 0, length = (unsigned)dsm_min(view->capacity, DSM_HT_GATHERED_SLOTS);
  for (unsigned i = 0; i < length; i++) {
    used[count] = slots[i];
    count += slots[i].word != 0;
  }
  return count;
}

DSM_HT_INLINE bool dsm_ht_is_string(const dsm_ht_view *view, uint64_t word, dsm_ht_string key) {
  uint64_t offset = dsm_ht_string_offset(word) + sizeof(uint32_t);
  const uint32_t *header = dsm_ht_string_header(view, word);
  if (*header != key.length) return false;
  if (DSM_LIKELY((offset - 1) % DSM_HT_PAGE_BYTES + key.length < DSM_HT_PAGE_BYTES))
    return memcmp(header + 1, key.bytes, key.length) == 0;
  return dsm_ht_array_equals(view->table, view->keys, offset, key.bytes, key.length);
}

/* Returns the slot that has this word, or else the empty one for it, and sets its index. */
DSM_HT_INLINE dsm_ht_slot_shm *dsm_ht_find_word(const dsm_ht_view *view, uint64_t word,
                                                bool has_strings, uint64_t *index) {
  *index = dsm_ht_home(view, has_strings ? dsm_ht_tag(word, true) : word);
  for (;; *index = dsm_ht_next(view, *index)) {
    dsm_ht_slot_shm *slot = dsm_ht_slot(view, *index);
    if (slot->word == word || !slot->word) return slot;
  }
}

/* Like dsm_ht_find_word, but for a key. `key` is unused for integers. */
DSM_HT_INLINE dsm_ht_slot_shm *dsm_ht_find(const dsm_ht_view *view, uint64_t tag, dsm_ht_string key,
                                           bool has_strings, uint64_t *index) {
  if (!has_strings) return dsm_ht_find_word(view, tag, false, index);
  for (*index = dsm_ht_home(view, tag);; *index = dsm_ht_next(view, *index)) {
    dsm_ht_slot_shm *slot = dsm_ht_slot(view, *index);
    uint64_t word = slot->word;
    if (!word || ((word & DSM_HT_TOP_HALF) == tag && dsm_ht_is_string(view, word, key)))
      return slot;
  }
}

#endif
