/* A hash table of numbers in a memory file of its own, which needs no cluster.
 *
 * The low bits of a key's hash select one of 64 *shards*. A shard is an array of slots with linear
 * probing, behind a robust mutex. A call sorts its batch by shard and locks each shard once
 * (batch.h). All arrays consist of equal pages (paged.h), so a growing shard reuses the pages that
 * another one has left, and the file can be backed with huge pages (pool.h).
 *
 *   I  only the holder of a shard's lock writes the shard and its pages, or relies on them
 *   I  every ordered store is a point at which the process may be killed. The next holder of the
 *      lock repairs the shard before it uses it (shard_lock.h)
 *   I  a shard or the pool is empty, whatever it contains, if its epoch is not that of the table.
 *      One store therefore clears the table
 *   I  the order of locks is the shards by number, and then the pool
 *
 * No program can reach the file by a name, so its bytes are trusted, unlike those of a segment.
 * Any thread may call these functions, and a forked child may use its parent's handle.
 */
#ifndef DSM_HASHTABLE_TABLE_LAYOUT_H
#define DSM_HASHTABLE_TABLE_LAYOUT_H

#include "../base/crash.h"
#include "../base/sizes.h"
#include "../os/os.h"

#define DSM_HT_SHARDS 64u
#define DSM_HT_REGISTRY DSM_HT_SHARDS      /* the further shard that maps `once` to its record */
#define DSM_HT_FIRST_BYTES (64 * DSM_KIB)  /* of the first window, which starts with the header */
#define DSM_HT_HEADER_BYTES (20 * DSM_KIB) /* the memory of a new table */
#define DSM_HT_WINDOWS 80u
#define DSM_HT_ORDERS 40u
#define DSM_HT_INTENT_WORDS 8u

typedef enum dsm_ht_key_type { DSM_HT_INT64, DSM_HT_UINT64, DSM_HT_STRING } dsm_ht_key_type;

typedef struct dsm_ht_lock_shm {
  _Alignas(64) dsm_os_mutex_shm mutex;
  uint64_t epoch;
  uint64_t must_repair; /* stays set until a repair has completed */
} dsm_ht_lock_shm;

typedef struct dsm_ht_shard_shm {
  dsm_ht_lock_shm lock;
  uint64_t slots, capacity, salt; /* an array, its number of slots, and their order */
  uint64_t count;
  uint64_t keys, key_bytes, garbage_bytes; /* the strings, among them the deleted ones */
  uint64_t hole;                           /* 1 + the slot that a removal has vacated, or 0 */
  /* The rest of a call with `once` (once.h). The marks are lengths from before the call. */
  uint64_t record, undo, undo_count, key_mark, answers, answer_bytes, answer_mark;
  /* Memory that is about to be linked or freed. A repair frees it. */
  uint64_t spare_block, spare_slots, spare_keys;
} dsm_ht_shard_shm;

typedef struct dsm_ht_word_shm {
  uint64_t place, value;
} dsm_ht_word_shm;

typedef struct dsm_ht_pool_shm {
  dsm_ht_lock_shm lock;
  uint64_t top;          /* the offset of the first byte that has never been in a block */
  uint64_t intent_count; /* the intent is armed while this is not 0 */
  dsm_ht_word_shm intent[DSM_HT_INTENT_WORDS];
  uint64_t free[DSM_HT_ORDERS]; /* by the logarithm of their size, linked by their first words */
} dsm_ht_pool_shm;

typedef struct dsm_ht_shm {
  uint64_t seed, key_type, is_float;
  uint64_t epoch;
  dsm_atomic_u64 backed; /* the offset up to which the file has memory */
  dsm_ht_pool_shm pool;
  dsm_ht_shard_shm shards[DSM_HT_SHARDS + 1];
} dsm_ht_shm;

_Static_assert(sizeof(dsm_ht_shard_shm) == 256, "a call without `once` touches two cache lines");
_Static_assert(sizeof(dsm_ht_shm) <= DSM_HT_HEADER_BYTES, "the header has memory");

/* A process's handle. It maps the file in *windows* of growing sizes, which never move. */
typedef struct dsm_ht {
  dsm_os_segment file;
  dsm_ht_shm *shared;
  dsm_atomic_u64 mapped;                  /* the offset up to which all windows are mapped */
  dsm_atomic_u64 windows[DSM_HT_WINDOWS]; /* their addresses, or 0 */
} dsm_ht;

/* A store that no other store of this thread passes. The lock orders it for other CPUs. */
static inline void dsm_ht_store(uint64_t *word, uint64_t value) {
  __asm__ volatile("" ::: "memory");
  *(volatile uint64_t *)word = value;
  __asm__ volatile("" ::: "memory");
  DSM_CRASH_POINT("hashtable.store");
}

#endif
