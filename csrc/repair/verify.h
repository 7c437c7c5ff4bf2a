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
  uint32_t replicas, objects; /* objects: the count in the current stripe */
  uint64_t marks;             /* those that its objects need in the summary (stripe/summary.h) */
} dsm_verify_region;

typedef struct dsm_verify {
  dsm_call *call;
  dsm_check_callback *on_fault;
  void *context;
  dsm_check_report *report;
  bool repair;
  bool shallow; /* objects are already verified, so check only headers and keys */
  uint64_t *marked[DSM_NODES_MAX]; /* bit per page whose run is referenced; NULL: not tracked */
  dsm_verify_extent *extents;      /* small extents that the copy refers to, sorted */
  uint64_t extent_count, extent_capacity;
  bool starved;               /* out of memory: this is not corruption, and nothing is repaired */
  dsm_verify_region *regions; /* the creator frees this array and `extents` */
  uint32_t region_count;
  dsm_fault shortage; /* if `what` is set: the allocation that a repair could not make */
  /* A stripe copy has stayed invalid, so a run without a mark may be in use and is not freed. */
  bool lacks_marks;
  /* The last repair found the only replica of an object, but could not give it a slot. */
  bool has_orphans;
  /* The last run that the verified copy refers to but whose owner is another stripe, or 0. */
  uint64_t foreign_page;
  /* The stripe being verified. */
  uint32_t stripe;
  dsm_route route;
} dsm_verify;

/* Reports a problem built from the arguments. Returns false, for use in a return statement. */
bool dsm_verify_problem(dsm_verify *verify, const char *what, unsigned node, uint64_t left,
                        uint64_t right);
/* Counts and reports a repair. */
void dsm_verify_report_repair(dsm_verify *verify, const char *what, int node, int64_t stripe);
/* Reports the fault that the check's call carries. */
bool dsm_verify_fault(dsm_verify *verify);

/* Reporting and counting are suspended between the next two functions. */
typedef struct dsm_verify_reporting {
  dsm_check_callback *on_fault;
  dsm_check_report report;
} dsm_verify_reporting;

static inline dsm_verify_reporting dsm_verify_suspend_reports(dsm_verify *verify) {
  dsm_verify_reporting reporting = {verify->on_fault, *verify->report};
  verify->on_fault = NULL;
  return reporting;
}

static inline void dsm_verify_resume_reports(dsm_verify *verify,
                                             const dsm_verify_reporting *reporting) {
  verify->on_fault = reporting->on_fault;
  *verify->report = reporting->report;
}

/* Returns the list, reallocated if it has no space for another item. If memory runs out, the list
 * and its capacity stay unchanged, and `starved` is set. */
void *dsm_verify_grow(dsm_verify *verify, void *items, uint64_t count, uint64_t *capacity,
                      size_t item_bytes);

/* Verifies header, key and value of the object in a slot. */
bool dsm_verify_object(dsm_verify *verify, unsigned node, uint64_t slot, dsm_header *header,
                       dsm_key *key);

/* Verifies one stripe copy and marks the pages that it refers to. Returns whether it is valid. The
 * stripe's lock must be held. */
bool dsm_verify_copy(dsm_verify *verify, unsigned node);
/* Verifies the stripe at the nodes outside its route. Nodes with a leftovers bit may hold a
 * consistent part of a move. All other nodes must hold nothing. */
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

/* Rereads the region settings, then verifies all stripe copies and compares them. *unsound gets a
 * bit per replica whose stripe copy is invalid. */
bool dsm_verify_stripe(dsm_verify *verify, uint32_t *unsound);
/* Repairs the stripe, verifies it again and updates *unsound. True if it is then valid.
 * DSM_PENDING_CORRUPTION is set during the repair, and stays set if the repair fails. */
bool dsm_verify_repaired(dsm_verify *verify, uint32_t *unsound);

/* Collect the small extents that the stripe copy refers to, and then sort them by offset. */
void dsm_verify_remember(dsm_verify *verify, uint64_t offset, uint64_t bytes);
void dsm_verify_sort(dsm_verify *verify);

/* Repairs the stripe under its lock. `unsound` has a bit per replica whose stripe copy is
 * invalid. */
void dsm_repair_stripe(dsm_verify *verify, uint32_t unsound);
/* Discards an invalid stripe copy outside the route, or leaves it to the next move. */
void dsm_repair_leftover(dsm_verify *verify, unsigned node);
/* Frees an unreferenced run of the stripe. False if it could not be freed. */
bool dsm_repair_leak(dsm_verify *verify, unsigned node, uint64_t page);

static inline bool dsm_verify_marked(const dsm_verify *verify, unsigned node, uint64_t page) {
  /* A node that joined during the check has no bitmap, and is left to the next check. */
  return !verify->marked[node] || (verify->marked[node][page / 64] >> (page % 64) & 1);
}

static inline void dsm_verify_mark(dsm_verify *verify, unsigned node, uint64_t page) {
  if (verify->marked[node]) verify->marked[node][page / 64] |= 1ull << (page % 64);
}

#endif
