/* The format of a cache entry: an object of codec DSM_CODEC_ENTRY whose value ends with a trailer.
 *
 *   value | holders (24 bytes each) | previous version (8 bytes, only if RESAVED) | trailer
 *
 * Checksums, replicas, moves, repairs and checkpoints treat all of it as the object's value, so an
 * entry changes atomically. The trailer shows whether the entry has expired without decoding it.
 *
 * The dirty flag is here because a second object could not change in the same intent. Holders
 * replace a lock per key: the entry's version is a holder's right to finish, so an overtaken call
 * stores nothing, and a dead one needs no cleanup. Times use the monotonic clock minus a shift, so
 * setting the wall clock expires nothing.
 */
#ifndef DSM_CACHE_ENTRY_H
#define DSM_CACHE_ENTRY_H

#include <string.h>

#include "../stripe/object.h"

#define DSM_CODEC_ENTRY 250u
#define DSM_CACHE_NEVER INT64_MAX

enum {
  DSM_ENTRY_UNKNOWN = 0, /* no value: the entry exists only for its holders */
  DSM_ENTRY_PRESENT = 1,
  DSM_ENTRY_ABSENT = 2,   /* the backing store has no such key */
  DSM_ENTRY_STATE = 3,    /* mask of the three above */
  DSM_ENTRY_DIRTY = 4,    /* not in the backing store yet: it stays, even after it expires */
  DSM_ENTRY_WRAPPED = 8,  /* from checkpoint format 1: the value is item 1 of the pickled tuple */
  DSM_ENTRY_RESAVED = 16, /* rewritten only to clear DIRTY: the previous version still matches */
  DSM_ENTRY_OWN_TTL = 32, /* its times come from a call's `ttl`, not from the cache's */
};

typedef struct dsm_trailer_shm {
  int64_t fresh, expires; /* nanoseconds on the cache clock, or DSM_CACHE_NEVER */
  uint32_t ticket;
  uint8_t codec; /* of the value */
  uint8_t flags; /* DSM_ENTRY_* */
  uint16_t holder_count;
} dsm_trailer_shm;
_Static_assert(sizeof(dsm_trailer_shm) == 24, "the trailer is part of the checkpoint format");

typedef enum dsm_holder_purpose {
  DSM_HOLDER_LOAD,   /* the holder loads the value */
  DSM_HOLDER_STORE,  /* the holder writes the value through to the backing store */
  DSM_HOLDER_CHANGE, /* the holder changes the backing store by other means */
} dsm_holder_purpose;

/* A call that is about to change the entry. It counts only while its process is alive. */
typedef struct dsm_holder_shm {
  uint32_t purpose, pid;
  uint64_t start_ticks;
  uint64_t serial; /* distinguishes the calls of one process */
} dsm_holder_shm;
_Static_assert(sizeof(dsm_holder_shm) == 24, "holders are part of the checkpoint format");

/* A parsed entry. `value` borrows the parsed bytes, and the holders follow the value, unaligned. */
typedef struct dsm_entry {
  dsm_trailer_shm trailer;
  const uint8_t *value;
  uint64_t value_bytes;
  uint64_t previous_version;
} dsm_entry;

/* Returns false if the object is not a well-formed entry. */
static inline bool dsm_entry_parse(uint8_t codec, const uint8_t *bytes, uint64_t length,
                                   dsm_entry *out) {
  if (DSM_UNLIKELY(codec != DSM_CODEC_ENTRY || length < sizeof out->trailer)) return false;
  length -= sizeof out->trailer;
  memcpy(&out->trailer, bytes + length, sizeof out->trailer);
  bool resaved = out->trailer.flags & DSM_ENTRY_RESAVED;
  uint64_t extra = out->trailer.holder_count * sizeof(dsm_holder_shm) + (resaved ? 8 : 0);
  if (DSM_UNLIKELY(extra > length)) return false;
  out->previous_version = 0;
  if (resaved) memcpy(&out->previous_version, bytes + length - 8, 8);
  out->value = bytes;
  out->value_bytes = length - extra;
  return true;
}

static inline dsm_holder_shm dsm_entry_holder(const dsm_entry *entry, uint32_t index) {
  dsm_holder_shm holder;
  memcpy(&holder, entry->value + entry->value_bytes + index * sizeof holder, sizeof holder);
  return holder;
}

static inline unsigned dsm_entry_state(const dsm_trailer_shm *trailer) {
  return trailer->flags & DSM_ENTRY_STATE;
}

/* Whether the entry answers a read at that time, with a value or with "absent". An unsaved
 * deletion always does. An expired value never does, but must not be replaced by a load while it is
 * dirty, because the backing store has an older one. */
static inline bool dsm_entry_usable(const dsm_trailer_shm *trailer, int64_t now) {
  unsigned state = dsm_entry_state(trailer);
  if (state == DSM_ENTRY_ABSENT && trailer->flags & DSM_ENTRY_DIRTY) return true;
  return state != DSM_ENTRY_UNKNOWN && now < trailer->expires;
}

static inline bool dsm_entry_expired(const dsm_trailer_shm *trailer, int64_t now) {
  return dsm_entry_state(trailer) == DSM_ENTRY_PRESENT && now >= trailer->expires;
}

#endif
