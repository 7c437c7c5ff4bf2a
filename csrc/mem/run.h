/* Changes to runs within an intent: page map words, bins and run lists.
 *
 * These functions only list stores in the arena's intent. arena.c chooses the changes, takes the
 * lock and commits. A corrupt word makes the log fail (mem/intent.h).
 */
#ifndef DSM_MEM_RUN_H
#define DSM_MEM_RUN_H

#include "arena.h"

static inline dsm_arena_shm *dsm_arena_of(const dsm_log *log, unsigned node) {
  return &dsm_space_node(log->call->space, node)->arena;
}

/* Head of the run at `page`; kind NONE and a failed log if it cannot be one. */
dsm_run dsm_run_get(dsm_log *log, unsigned node, uint64_t page);
void dsm_run_set(dsm_log *log, unsigned node, uint64_t page, dsm_run_kind kind, uint64_t pages);
void dsm_run_set_stripe(dsm_log *log, unsigned node, uint64_t page, uint32_t stripe);

void dsm_run_list_push(dsm_log *log, unsigned node, dsm_atomic_u64 *head, uint64_t page);
void dsm_run_list_remove(dsm_log *log, unsigned node, dsm_atomic_u64 *head, uint64_t page);
uint64_t dsm_run_list_next(dsm_log *log, unsigned node, uint64_t page);

/* Adds to one of the arena's sealed counters. */
void dsm_run_count(dsm_log *log, unsigned node, dsm_atomic_u64 *counter, int64_t difference);

/* First page of a free run of at least `pages`, or 0. */
uint64_t dsm_run_find(dsm_log *log, unsigned node, uint64_t pages);
void dsm_run_bin_insert(dsm_log *log, unsigned node, uint64_t page, uint64_t pages);
void dsm_run_bin_remove(dsm_log *log, unsigned node, uint64_t page, uint64_t pages);

/* Puts the run back as FREE or UNBACKED, merged with neighbours of the same kind. */
void dsm_run_merge(dsm_log *log, unsigned node, uint64_t page, uint64_t pages, dsm_run_kind kind);
/* The bin in which a free run of that length belongs. */
unsigned dsm_run_bin(uint64_t pages);

/* Under the arena's lock: its intent. */
dsm_log dsm__arena_log(dsm_call *call, unsigned node);
/* The arena's lock, repaired; DSM_CORRUPT if the arena cannot be rebuilt. */
dsm_status dsm__arena_lock(dsm_call *call, unsigned node);
void dsm__arena_unlock(dsm_call *call, unsigned node);
/* Makes lists and counters anew from the heads of the runs (arena_rebuild.c). */
dsm_status dsm__arena_follow(dsm_call *call, unsigned node);
/* After damage, with the lock held, which is dropped if that fails: the same, once the intent is
 * finished or given up. */
dsm_status dsm__arena_rebuild(dsm_call *call, unsigned node);

#endif
