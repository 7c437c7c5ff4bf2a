/* Intents: redo records that make a multi-step change atomic.
 *
 * An operation first fills memory that nothing refers to. It then lists every word to store in its
 * intent, in store order: backups before the primary, a published word before the generation, and
 * the generation before any store that makes old memory reusable. Arming the intent is the commit
 * point. A kill before it changes nothing. After it, the repairing process performs the remaining
 * stores. The values are absolute, so repeating a store is harmless (I-2).
 *
 *   I  `armed` is 0 or a checksum of the record, which distinguishes corruption from a valid
 *      intent (I-10)
 *   I  the listed words are protected by the intent's lock, or by a lock nested in it
 *   I  an intent with a decision locator is applied only if that word holds `decided`, so one store
 *      can commit several stripes (decision.h). A dsm_log leaves the locator 0
 *
 * A dsm_log is an intent under construction. Reads through it see its pending stores. It fails at
 * the first corrupt word: later reads return 0, and dsm_log_commit returns DSM_CORRUPT.
 *
 * One replay function serves every kind of change, and needs no record of its progress. An undo log
 * would have to save the old words first. A journal for all stripes would make all writers contend
 * for one cache line.
 */
#ifndef DSM_MEM_INTENT_H
#define DSM_MEM_INTENT_H

#include "space.h"

/* A private copy of a slab's header (stripe/slab.h). */
typedef struct dsm_slab {
  uint64_t page, bits;
  uint16_t unit;  /* in bytes */
  uint16_t taken; /* bytes of the extent that this change allocates in it, or 0 */
  uint8_t pages, units;
  uint8_t fit; /* the list that contains the slab */
  bool wide;
} dsm_slab;

typedef struct dsm_log {
  dsm_call *call;
  dsm_intent_shm *intent;
  uint64_t salt;
  unsigned count; /* entries listed */
  unsigned first; /* reads skip earlier entries, which belong to another node */
  dsm_status status;
  bool crowded;        /* the intent has no space for optional moves of slabs between lists */
  dsm_slab touched[2]; /* changed slabs whose stores are not listed yet (stripe/slab.h) */
  unsigned touched_count;
} dsm_log;

/* The salt is the index of the record, so an intent copied elsewhere fails its checksum. */
static inline dsm_log dsm_log_make(dsm_call *call, dsm_intent_shm *intent, uint64_t salt) {
  return (dsm_log){.call = call, .intent = intent, .salt = salt};
}

/* Starts a log in the stripe's intent. The stripe's lock must be held. */
static inline dsm_log dsm_stripe_log(dsm_call *call, uint32_t stripe) {
  return dsm_log_make(call, dsm_space_intent(call->space, stripe), stripe);
}

static inline void dsm_log_corrupt(dsm_log *log, const char *what, unsigned segment, uint64_t left,
                                   uint64_t right) {
  if (log->status == DSM_OK)
    log->status = dsm_fail(log->call, DSM_CORRUPT, what, (int)segment - 1, -1, left, right);
}

/* Returns the word's pending value if this log stores to it, and its current value otherwise. */
static inline uint64_t dsm_log_get(const dsm_log *log, unsigned segment,
                                   const dsm_atomic_u64 *word) {
  dsm_locator locator = dsm_space_locator(log->call->space, segment, word);
  for (unsigned i = log->count; i > log->first; i--)
    if (dsm_load_relaxed_u64(&log->intent->entries[i - 1].locator) == locator)
      return dsm_load_relaxed_u64(&log->intent->entries[i - 1].value);
  return dsm_load_relaxed_u64(word);
}

static inline void dsm_log_append(dsm_log *log, dsm_locator locator, uint64_t value) {
  DSM_ASSERT(log->count < DSM_INTENT_ENTRIES_MAX);
  dsm_intent_entry_shm *entry = &log->intent->entries[log->count++];
  dsm_store_relaxed_u64(&entry->locator, locator);
  dsm_store_relaxed_u64(&entry->value, value);
}

/* Lists a store. A second store to the same word replaces the value and keeps the first
 * position. */
static inline void dsm_log_set(dsm_log *log, unsigned segment, const dsm_atomic_u64 *word,
                               uint64_t value) {
  dsm_locator locator = dsm_space_locator(log->call->space, segment, word);
  for (unsigned i = log->count; i > log->first; i--)
    if (dsm_load_relaxed_u64(&log->intent->entries[i - 1].locator) == locator) {
      dsm_store_relaxed_u64(&log->intent->entries[i - 1].value, value);
      return;
    }
  dsm_log_append(log, locator, value);
}

/* Lists a store without searching for an earlier entry. The word must be listed only once. */
static inline void dsm_log_once(dsm_log *log, unsigned segment, const dsm_atomic_u64 *word,
                                uint64_t value) {
  dsm_log_append(log, dsm_space_locator(log->call->space, segment, word), value);
}

/* Reads a sealed word that this log has not stored to. */
static inline uint64_t dsm_log_read_sealed(dsm_log *log, unsigned segment,
                                           const dsm_atomic_u64 *word) {
  bool ok;
  uint64_t raw = dsm_load_relaxed_u64(word);
  uint64_t value = dsm_unseal(raw, dsm_space_locator(log->call->space, segment, word), &ok);
  if (DSM_UNLIKELY(!ok))
    dsm_log_corrupt(log, "checksum mismatch in a metadata word", segment, raw, 0);
  return value;
}

static inline void dsm_log_once_sealed(dsm_log *log, unsigned segment, const dsm_atomic_u64 *word,
                                       uint64_t value) {
  dsm_locator locator = dsm_space_locator(log->call->space, segment, word);
  dsm_log_append(log, locator, dsm_seal(value, locator));
}

static inline uint64_t dsm_log_get_sealed(dsm_log *log, unsigned segment,
                                          const dsm_atomic_u64 *word) {
  bool ok;
  uint64_t raw = dsm_log_get(log, segment, word);
  uint64_t value = dsm_unseal(raw, dsm_space_locator(log->call->space, segment, word), &ok);
  if (DSM_UNLIKELY(!ok))
    dsm_log_corrupt(log, "checksum mismatch in a metadata word", segment, raw, 0);
  return value;
}

static inline void dsm_log_set_sealed(dsm_log *log, unsigned segment, const dsm_atomic_u64 *word,
                                      uint64_t value) {
  dsm_log_set(log, segment, word,
              dsm_seal(value, dsm_space_locator(log->call->space, segment, word)));
}

/* Arms the intent, stores its words in order, and clears it. A failed log stores nothing. */
dsm_status dsm_log_commit(dsm_log *log);

/* Applies the armed intent of a dead owner, if there is one. The lock must be held. Returns
 * DSM_CORRUPT if the record fails its checksum or points outside the segments. */
dsm_status dsm_intent_replay(dsm_call *call, dsm_intent_shm *intent, uint64_t salt);

/* Discards a corrupt intent. The lock must be held. */
void dsm_intent_give_up(dsm_intent_shm *intent);
/* Prepares a repair: applies the intent, or discards it if it cannot be applied. */
void dsm_intent_complete(dsm_call *call, dsm_intent_shm *intent, uint64_t salt);

#endif
