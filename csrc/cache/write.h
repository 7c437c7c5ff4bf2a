/* Changing one entry of a cache. Each change is one intent of the key's stripe (object/write.h).
 *
 * A change that needs space evicts first, with its own stripe unlocked. Eviction and the change are
 * separate steps, so a killed or refused change may have evicted entries. The bound holds at every
 * instant, unless only dirty or held entries are left to evict.
 */
#ifndef DSM_CACHE_WRITE_H
#define DSM_CACHE_WRITE_H

#include "../stripe/change.h"
#include "entry.h"
#include "tickets.h"

typedef enum dsm_cache_operation {
  DSM_CACHE_PUT,
  DSM_CACHE_PUT_IF_ABSENT,  /* DSM_VERSION_CONFLICT if the key has a usable value */
  DSM_CACHE_PUT_IF_VACANT,  /* DSM_VERSION_CONFLICT if the entry is usable, dirty or held */
  DSM_CACHE_ADD,            /* a counter keeps its times; a new one takes the request's */
  DSM_CACHE_ADD_IF_PRESENT, /* DSM_NOT_FOUND if the key has no usable value */
  DSM_CACHE_AMEND,          /* keeps the value; replaces flags, times and holders */
  DSM_CACHE_ADOPT,          /* as AMEND for a restored object, which keeps its version */
  DSM_CACHE_MARK_SAVED,     /* clears DIRTY */
  DSM_CACHE_POSTPONE,       /* moves a dirty entry to the retry queue, due in `delta` ms */
  DSM_CACHE_REINDEX,        /* replaces a ticket that was lost to corruption */
  DSM_CACHE_DELETE,
  DSM_CACHE_RESTORE, /* puts a saved entry with the version in `delta`, unless the key has one */
} dsm_cache_operation;

#define DSM_CACHE_EXTRA_PARTS 3u

typedef struct dsm_cache_request {
  dsm_cache_operation operation;
  uint64_t if_version; /* DSM_ANY_VERSION, or the object's version; 0: it has none */
  dsm_part *parts;     /* the value's parts, with space for DSM_CACHE_EXTRA_PARTS more */
  uint32_t part_count;
  uint64_t length;         /* sum of the parts; without parts, only a hint */
  dsm_trailer_shm trailer; /* without the ticket */
  const dsm_holder_shm *holders;
  int64_t delta;
  int64_t now;         /* on the cache clock, for operations that check expiry */
  bool unexpired;      /* an expired value matches no `if_version` */
  bool fills;          /* hint: the put replaces a placeholder, so it will need space */
  bool prefetched;     /* hint: the caller has called dsm_cache_fetch_heads */
  bool optional;       /* the caller can do without storing the value, so little is evicted */
  bool exceeds_quota;  /* out: the value was not stored for that reason (quota.h) */
  uint64_t version;    /* out: the new or conflicting version; 0: the value exceeds the bound */
  int64_t counter;     /* out */
  uint32_t backlog_ms; /* out: see dsm_placement */
} dsm_cache_request;

/* Besides DSM_OVERFLOW, DSM_VERSION_CONFLICT and DSM_NOT_FOUND, the errors are:
 *   DSM_WRONG_TYPE    the entry has holders or is not a 64-bit counter; the caller must handle it
 *   DSM_STORE_FULL    eviction could not free enough space (make_space.h)
 *   DSM_LOCK_TIMEOUT  the entry is unchanged; call again
 */
dsm_status dsm_cache_write(dsm_call *call, dsm_cache *cache, const dsm_key *key,
                           dsm_cache_request *request);

/* Reads the trailer of an entry without copying its value or taking a lock. The trailer's checksum
 * is not compared. DSM_NOT_FOUND also for an entry that is lost or corrupt. */
dsm_status dsm_cache_peek(dsm_call *call, const dsm_key *key, dsm_trailer_shm *out);

#endif
