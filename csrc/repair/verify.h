/* The state of one check. Internal to check.c (the traversal), verify_copy.c (one stripe at one
 * node), verify_replicas.c (comparing replicas) and repair_stripe.c (repairs).
 */
#ifndef DSM_REPAIR_VERIFY_H
#define DSM_REPAIR_VERIFY_H

#include "../mem/check_report.h"
#include "../stripe/table.h"

typedef struct dsm_verify_extent {
  uint64_t offset, bytes;
} dsm_verify_extent;

typedef struct dsm_verify_region {
  uint32_t replicas, objects; /* objects: in the stripe under examination */
} dsm_verify_region;

typedef struct dsm_verify {
  dsm_call *call;
  dsm_check_callback *on_fault;
  void *context;
  dsm_check_report *report;
  bool repair;
  bool shallow;                    /* objects were verified: headers and keys are enough */
  uint64_t *marked[DSM_NODES_MAX]; /* bit per page: some copy refers to its run; NULL: not asked */
  dsm_verify_extent *extents;      /* small extents that the copy refers to, sorted */
  uint64_t extent_count, extent_capacity;
  bool starved; /* we have no memory to go on: nothing is wrong by that, and nothing is repaired */
  dsm_verify_region *regions; /* freed by who made this, as the extents are */
  uint32_t region_count;
  /* of the stripe under examination */
  uint32_t stripe;
  dsm_route route;
} dsm_verify;

/* Reports a problem; the fault is made from the arguments. Returns false for `return dsm_verify_…`.
 */
bool dsm_verify_problem(dsm_verify *verify, const char *what, unsigned node, uint64_t left,
                        uint64_t right);
/* Counts and tells what was put right. */
void dsm_verify_report_repair(dsm_verify *verify, const char *what, int node, int64_t stripe);
/* Reports the fault that the check's call carries. */
bool dsm_verify_fault(dsm_verify *verify);

/* Between these two nothing is told or counted. */
typedef struct dsm_verify_voice {
  dsm_check_callback *on_fault;
  dsm_check_report report;
} dsm_verify_voice;

static inline dsm_verify_voice dsm_verify_hush(dsm_verify *verify) {
  dsm_verify_voice voice = {verify->on_fault, *verify->report};
  verify->on_fault = NULL;
  return voice;
}

static inline void dsm_verify_unhush(dsm_verify *verify, const dsm_verify_voice *voice) {
  verify->on_fault = voice->on_fault;
  *verify->report = voice->report;
}

/* A list of `count` items with room for one more: the same, or a larger one. Without memory it
 * stays as it is, *capacity too, and the check is starved. */
void *dsm_verify_grow(dsm_verify *verify, void *items, uint64_t count, uint64_t *capacity,
                      size_t item_bytes);

/* Verifies header, key and value of the object in a slot. */
bool dsm_verify_object(dsm_verify *verify, unsigned node, uint64_t slot, dsm_header *header,
                       dsm_key *key);

/* Examines one copy; the stripe's lock is held. Returns whether everything holds. Marks the pages
 * that the copy refers to. */
bool dsm_verify_copy(dsm_verify *verify, unsigned node);
/* Examines what nodes hold of the stripe that its route does not name: parts of moves, whole in
 * themselves, where the leftovers say so, and nothing anywhere else. */
bool dsm_verify_leftovers(dsm_verify *verify);

/* The extents from `first` to before `end`, which the page map places in one slab. */
typedef struct dsm_verify_group {
  uint64_t page, first, end;
  unsigned pages;
} dsm_verify_group;

/* The group that starts with extents[first]. If no slab contains it, the group is its page. */
dsm_verify_group dsm_verify_group_at(const dsm_verify *verify, unsigned node, uint64_t first);
/* The bitmap of the group's extents; 0 if they overlap or do not fit the slab's units. */
uint64_t dsm_verify_slab_bits(const dsm_verify *verify, const dsm_verify_group *group,
                              const dsm_slab *slab);

/* Compares the backups with the primary, and the region counters with the primary. */
bool dsm_verify_replicas(dsm_verify *verify);

/* Both for the whole stripe, with the settings of regions read anew; *unsound has a bit per replica
 * whose copy does not hold. */
bool dsm_verify_stripe(dsm_verify *verify, uint32_t *unsound);
/* Repairs and examines again: true if everything holds afterwards. PENDING_DAMAGE is set meanwhile,
 * and stays if not. */
bool dsm_verify_repaired(dsm_verify *verify, uint32_t unsound);

/* Small extents that the copy refers to, as they are met; then in the order of their offsets. */
void dsm_verify_remember(dsm_verify *verify, uint64_t offset, uint64_t bytes);
void dsm_verify_sort(dsm_verify *verify);

/* Repairs, all under the stripe's lock. `unsound` has a bit per replica whose copy did not hold. */
void dsm_repair_stripe(dsm_verify *verify, uint32_t unsound);
/* A copy that the route does not name and that does not hold: it is given up, or left to a move. */
void dsm_repair_leftover(dsm_verify *verify, unsigned node);
/* Gives a run of the stripe back that nothing refers to; false if it could not. */
bool dsm_repair_leak(dsm_verify *verify, unsigned node, uint64_t page);

static inline bool dsm_verify_marked(const dsm_verify *verify, unsigned node, uint64_t page) {
  /* A node that came while the check runs has no map, and is left to the next one. */
  return !verify->marked[node] || (verify->marked[node][page / 64] >> (page % 64) & 1);
}

static inline void dsm_verify_mark(dsm_verify *verify, unsigned node, uint64_t page) {
  if (verify->marked[node]) verify->marked[node][page / 64] |= 1ull << (page % 64);
}

#endif
