/* The arena: allocates page runs of one node's segment to stripes.
 *
 * A run is free (in a bin by size), unbacked (without memory yet), in use by one stripe, or in
 * limbo (released while a reader still pins it). Runs tile the segment without gaps. The page map
 * records the kind and length at a run's first page, and the length again at its last page, so that
 * neighbors can be found and merged. Allocation is good-fit over segregated bins (two-level
 * segregated fit, Masmano et al. 2004).
 *
 * A delete in a replicated region needs memory before it frees any. Once a cluster has such a
 * region, each arena therefore has a *reserve*, which is a number of free pages. Only a call with
 * `uses_reserve` may go below it, and other calls get no page until it is restored.
 *
 *   I  a run changes owner in one intent, which also updates the word of the stripe copy that gains
 *      or loses it
 *   I  a run is backed by memory before it becomes free (I-9). Nothing is ever remapped
 *   I  an unbacked run may have memory all the same. Growth obtains it before it takes the lock
 *   I  the arena's lock and intent are in the control segment. Lock order: stripe, then arena
 *
 *   operation       blocks                    may be killed
 *   dsm_arena_take  arena lock, page backing  anywhere; the next lock holder finishes the intent
 *   dsm_arena_free  arena lock                anywhere; as above
 */
#ifndef DSM_MEM_ARENA_H
#define DSM_MEM_ARENA_H

#include "intent.h"

typedef enum dsm_run_kind {
  DSM_RUN_NONE = 0,
  DSM_RUN_FREE = 1,
  DSM_RUN_UNBACKED = 2,
  DSM_RUN_SLAB = 3,  /* holds the extents of objects and tables (stripe/slab.h) */
  DSM_RUN_VALUE = 4, /* one object too large for a slab; only this kind is pinned */
  DSM_RUN_TABLE = 5, /* slots of a large table */
  DSM_RUN_COLD = 6,  /* a value or table run that is being backed with memory */
  DSM_RUN_LIMBO = 7,
  DSM_RUN_TAIL = 8, /* the last page of a longer run */
} dsm_run_kind;

typedef struct dsm_run {
  dsm_run_kind kind;
  uint64_t pages;
  uint32_t stripe; /* for runs in use */
} dsm_run;

typedef struct dsm_arena_usage {
  uint64_t total_pages, free_pages, unbacked_pages, limbo_pages;
} dsm_arena_usage;

/* Initializes the arena of a new node. Call it before any other process can attach. */
dsm_status dsm_arena_init(dsm_call *call, unsigned node);

/* Allocates a run of exactly `pages` backed pages to `stripe`, whose lock must be held. `target` is
 * a sealed word of the stripe copy that holds 0, and receives the first page. On DSM_STORE_FULL,
 * nothing is changed. */
dsm_status dsm_arena_take(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                          uint64_t pages, dsm_atomic_u64 *target);

/* Frees the run whose first page is in `source`, a sealed word of a stripe copy, and clears that
 * word. A pinned value run goes to limbo. Does nothing if the word holds 0. */
dsm_status dsm_arena_free(dsm_call *call, unsigned node, uint32_t stripe, dsm_atomic_u64 *source);

/* Completes the work of a dead holder of the arena's lock, and frees unpinned runs in limbo. */
dsm_status dsm_arena_repair(dsm_call *call, unsigned node);

/* The pages by which an arena with `backed` pages grows at a time. */
uint64_t dsm_arena_chunk_pages(uint64_t backed);

/* Rebuilds the arena's lists and counters. The other functions here do so automatically when they
 * find corruption. Returns DSM_CORRUPT if the chain of runs is broken. */
dsm_status dsm_arena_rebuild(dsm_call *call, unsigned node);

/* Reads the head of a run. Returns DSM_CORRUPT if it is corrupt or extends beyond the segment. */
dsm_status dsm_run_read(dsm_call *call, unsigned node, uint64_t page, dsm_run *out);
/* Makes the owner word of a run fail its check. Call it if a stripe holds a run that names another
 * one, which the word's eight check bits can miss. The segment is then replaced, as for any other
 * corruption of the page map. */
void dsm_run_invalidate_owner(const dsm_space *space, unsigned node, uint64_t page);
/* Like dsm_run_read, but takes the arena's lock. Use it for a run that may be changing owners,
 * because an unlocked read could see the new kind together with the old stripe. */
dsm_status dsm_arena_read_run(dsm_call *call, unsigned node, uint64_t page, dsm_run *out);
dsm_status dsm_arena_usage_read(dsm_call *call, unsigned node, dsm_arena_usage *out);

/* Like dsm_arena_usage_read, but counts the reserve as used. */
dsm_status dsm_arena_available_read(dsm_call *call, unsigned node, dsm_arena_usage *out);

/* The pages of each arena's reserve, or 0. */
uint64_t dsm_arena_reserve_pages(const dsm_space *space);
/* Gives the arenas a reserve from now on, and backs it as far as there is memory. */
void dsm_arena_start_reserve(dsm_call *call);

/* Visits all runs under the arena's lock, and verifies their tiling, tails, bins and counters. */
dsm_status dsm_arena_valid(dsm_call *call, unsigned node,
                           void (*visit)(void *context, uint64_t page, const dsm_run *run),
                           void *context);

#endif
