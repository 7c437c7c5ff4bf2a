/* Corruption tests: apply seeded mutations to a cluster's bytes, and check how operations respond.
 *
 * The keys are written once per image. An image is either idle or holds the intent of a killed
 * writer. Each trial restores the image, mutates it, runs operations, and compares every result
 * with a naive model. The allowed results are the correct value, DSM_CORRUPT, or, for a corrupt
 * slot, a miss that a check detects. A trial depends only on (seed, number), so it can be repeated
 * alone.
 */
#ifndef DSM_TESTS_KILL_CORRUPTION_H
#define DSM_TESTS_KILL_CORRUPTION_H

#include "../../csrc/node/cluster.h"
#include "../../csrc/node/registry.h"
#include "../../csrc/object/read.h"
#include "../../csrc/object/write.h"
#include "snapshot.h"

#define CORRUPTION_KEYS 60u
#define CORRUPTION_ABSENT 12u /* further keys, absent at first */
#define CORRUPTION_KEYS_ALL (CORRUPTION_KEYS + CORRUPTION_ABSENT)
#define CORRUPTION_REGIONS 2u
#define CORRUPTION_IMAGES 6u
#define CORRUPTION_VALUE_BYTES_MAX 12000u

#define CORRUPTION_AREA_LIST(X)                                                                    \
  X(CONTROL, "control header")                                                                     \
  X(PARTICIPANTS, "participants")                                                                  \
  X(REGIONS, "regions")                                                                            \
  X(ROUTES, "routes")                                                                              \
  X(LOCKS, "locks, beside the mutex")                                                              \
  X(INTENTS, "stripe intents")                                                                     \
  X(ARENA_INTENTS, "arena intents")                                                                \
  X(COUNTS, "region counters")                                                                     \
  X(PINS, "pins")                                                                                  \
  X(NODE, "node header")                                                                           \
  X(ARENA, "arena")                                                                                \
  X(CHECKSUMS_OWED, "checksums owed")                                                              \
  X(STRIPE_COPIES, "stripe copies")                                                                \
  X(PAGES, "page map")                                                                             \
  X(SLAB, "slab headers")                                                                          \
  X(TABLE, "tables")                                                                               \
  X(OBJECT, "small objects")                                                                       \
  X(VALUE, "value runs")                                                                           \
  X(FREE_EXTENT, "free extents")                                                                   \
  X(FREE_PAGE, "free pages")                                                                       \
  X(LIMBO, "runs in limbo")                                                                        \
  X(TRUNCATION, "truncation before attach")

typedef enum corruption_area {
#define CORRUPTION_AREA_ENUM(name, text) AREA_##name,
  CORRUPTION_AREA_LIST(CORRUPTION_AREA_ENUM)
#undef CORRUPTION_AREA_ENUM
      AREA_COUNT
} corruption_area;

typedef struct corruption_item {
  bool present;
  uint8_t codec;
  uint32_t length;
  int64_t tag; /* or the number that a counter holds */
} corruption_item;

typedef struct corruption_range {
  uint32_t segment;
  uint64_t offset, bytes;
} corruption_range;

typedef struct corruption_image {
  const char *name;
  snapshot bytes;
  corruption_item items[CORRUPTION_KEYS_ALL];
  int in_doubt; /* key whose writer was killed, or -1 */
  corruption_item doubt;
  struct {
    corruption_range *ranges;
    uint64_t count, capacity;
  } areas[AREA_COUNT];
} corruption_image;

/* The cluster of one worker, attached before any corruption. */
typedef struct corruption_world {
  dsm_cluster *owner;
  outside segments;
  uint32_t regions[CORRUPTION_REGIONS];
  char keys[CORRUPTION_KEYS_ALL][24];
  dsm_read view; /* a pinned value that was overwritten since */
  corruption_item view_item;
  uint32_t view_key;
  corruption_image images[CORRUPTION_IMAGES];
} corruption_world;

typedef enum corruption_outcome {
  OUTCOME_UNNOTICED, /* every operation gave the right value */
  OUTCOME_CORRUPT,   /* at least one was refused */
  OUTCOME_MISSED,    /* a key was missed, and check found it */
  OUTCOME_WRONG,     /* the rule is broken */
  OUTCOME_COUNT
} corruption_outcome;

typedef struct corruption_trial {
  uint64_t seed, number, random;
  bool verbose;
  corruption_area area;
  const corruption_image *image;
  char what[160]; /* the mutation in words */
} corruption_trial;

void corruption_world_open(corruption_world *self, const char *name, uint64_t seed);
void corruption_world_close(corruption_world *self);
dsm_key corruption_key(const corruption_world *self, uint32_t index);
void corruption_value(uint32_t index, const corruption_item *item, uint8_t *out);
dsm_status corruption_put(const corruption_world *self, dsm_call *call, uint32_t index,
                          const corruption_item *item, uint64_t if_version);

/* Finds the byte ranges of each area in an image that has just been laid. */
void corruption_map(corruption_world *self, corruption_image *image);

uint64_t corruption_random(corruption_trial *trial);
/* Chooses image, area and change from the trial's number, lays the image and mutates it. */
void corruption_mutate(corruption_world *self, corruption_trial *trial);
corruption_outcome corruption_run(corruption_world *self, corruption_trial *trial);

extern const char *const corruption_area_names[AREA_COUNT];

#endif
