/* A small cluster with known contents, and the states that a change of one key may leave.
 *
 * All keys are in one stripe, so the table grows early and every change uses the same lock. Values
 * are a function of (key, tag, length), so no separate model is needed.
 */
#ifndef DSM_TESTS_KILL_WORLD_H
#define DSM_TESTS_KILL_WORLD_H

#include "../../csrc/node/cluster.h"
#include "../../csrc/node/registry.h"
#include "../../csrc/object/write.h"

#define WORLD_KEYS_MAX 240u
#define WORLD_VALUE_BYTES_MAX 16384u

typedef struct item {
  bool present, counter;
  uint32_t length;
  int64_t tag; /* or the number that a counter holds */
} item;

typedef struct world {
  uint32_t region, replicas, stripe;
  uint32_t key_count;
  char keys[WORLD_KEYS_MAX][16];
  item items[WORLD_KEYS_MAX];
} world;

typedef enum change_kind {
  CHANGE_PUT,
  CHANGE_DELETE,
  CHANGE_ADD,
  CHANGE_BATCH,
  CHANGE_IN_SNAPSHOT, /* a put between the start of a region's snapshot and its scan */
} change_kind;

/* One change of key `target`, from items[target] to `after`. */
typedef struct change {
  change_kind kind;
  uint32_t target;
  item after;
} change;

/* Where a key's object is stored. */
typedef enum placement { ABSENT, NARROW, WIDE, PAGES } placement;

/* What a change does to the stripe's structures. */
typedef enum event {
  NO_EVENT,
  TABLE_CREATED,
  TABLE_GROWN,
  TABLE_TO_RUN,
  TABLE_EMPTIED,
  SLAB_CREATED, /* a wide one */
  SLAB_RELEASED,
} event;

/* The stripe at the first node, as far as the scenarios distinguish it. */
typedef struct survey {
  placement target;
  uint64_t keys, table_slots, table_runs, wide_slabs;
} survey;

typedef struct scenario {
  const char *name;
  bool quick;       /* part of the quick run */
  uint32_t present; /* keys that are there before, of `length` bytes */
  uint32_t length;
  uint32_t also; /* length of one more key that is there before; 0: none */
  change_kind kind;
  uint32_t target, target_length;
  placement from, to; /* of the target, before and after */
  event event;
} scenario;

extern const scenario scenarios[];
extern const unsigned scenario_count;

/* Opens the region, chooses keys of one stripe, stores what the scenario asks for. */
void world_build(world *self, dsm_call *call, uint32_t replicas, const scenario *plan, change *out);
dsm_key world_key(const world *self, const dsm_space *space, uint32_t index);
void world_value(uint32_t index, const item *item, uint8_t *out);
const uint8_t *world_value_ready(uint32_t index, const item *it);
/* Carries out the change; the status of the operation. */
dsm_status world_change(const world *self, dsm_call *call, const change *change);

/* Reads a key at the primary without any lock; DSM_OK also for an absent key. The item that it is,
 * among `candidates`; -1 if it is none of them. */
dsm_status world_read(const world *self, dsm_call *call, uint32_t index, const item *candidates,
                      unsigned candidate_count, int *which);

/* Takes a snapshot of the region, and makes the put `meanwhile`, unless it is NULL. Returns
 * DSM_CORRUPT if the snapshot differs from `items`. */
dsm_status world_snapshot(const world *self, dsm_call *call, const change *meanwhile);

survey world_survey(const world *self, dsm_call *call, uint32_t target);
/* Whether the change between two surveys is the one that the scenario names. */
bool scenario_reached(const scenario *plan, const survey *before, const survey *after);

#endif
