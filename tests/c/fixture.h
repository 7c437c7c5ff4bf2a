/* A fixture for the C tests: one cluster, as seen by one process, behind a few simple calls.
 *
 * Values are self-describing patterns (pattern_holds), so a mix of two values is always detected.
 * In the simulated world, a fixture remembers its process. On the Linux kernel, it uses the current
 * process. A failed check prints fixture_scenario and ends the test.
 */
#ifndef DSM_TESTS_FIXTURE_H
#define DSM_TESTS_FIXTURE_H

#include "../../csrc/node/cluster.h"
#include "../../csrc/object/read.h"
#include "../../csrc/object/write.h"

typedef struct fixture {
  dsm_cluster *cluster;
  dsm_call call;
  uint32_t region;
  uint32_t replicas;
} fixture;

typedef struct fixture_shape {
  const char *name; /* starts with "ctest-" */
  uint32_t nodes, replicas, stripes;
  uint64_t node_bytes;
} fixture_shape;

/* A description of the current case, for messages. */
extern char fixture_scenario[256];
void fixture_require(bool holds, const char *what);

/* Creates the cluster and opens the region "main" with its replication. Ends the test if not OK. */
fixture fixture_create(const fixture_shape *shape);
fixture fixture_attach(const char *name);
/* Drops the handle; the creator removes the names first. */
void fixture_close(fixture *self, bool unlink);
/* Frees the private memory of a killed process without touching shared memory. */
void fixture_abandon(fixture *self);

/* Keys are numbers spelled out; the text must live as long as the key. */
typedef struct fixture_key {
  char text[24];
  dsm_key key;
} fixture_key;
void fixture_key_make(const fixture *self, fixture_key *out, uint64_t number);

dsm_status fixture_put(fixture *self, uint64_t number, uint64_t seed, uint64_t bytes);
dsm_status fixture_delete(fixture *self, uint64_t number);
dsm_status fixture_add(fixture *self, uint64_t number, int64_t difference, int64_t *result);

/* The state of a key: its value's length and the seed of its pattern, or its counter. A torn value
 * is a failure. */
typedef enum item_kind { ITEM_ABSENT, ITEM_VALUE, ITEM_COUNTER } item_kind;
typedef struct item {
  item_kind kind;
  uint64_t bytes, seed; /* a counter's value is in `seed` */
} item;
item fixture_get(fixture *self, uint64_t number);
/* Falls back to another replica if a copy is invalid, as every caller of the store does. */
item fixture_get_despite(fixture *self, uint64_t number);
bool item_equal(item left, item right);

/* Every replica of the key's route holds the same header, key and value. */
void fixture_check_replicas(fixture *self, uint64_t number);
/* Requires a clean check and valid arenas. */
void fixture_check_clean(fixture *self);
/* Pages in use at all nodes, without those that copies keep as spare and those in limbo. */
uint64_t fixture_used_pages(fixture *self);
uint64_t fixture_limbo_pages(fixture *self);
/* Retires all dead participants. */
void fixture_retire_dead(fixture *self);

/* The pattern of a seed: first word the seed, second the length, the rest mixed from both. */
void pattern_fill(void *bytes, uint64_t length, uint64_t seed);
bool pattern_holds(const void *bytes, uint64_t length, uint64_t *seed);

uint64_t random_next(uint64_t *state);
uint64_t random_below(uint64_t *state, uint64_t bound);
/* "all" in DSM_TEST_ROUNDS: every combination; otherwise a thinned selection. */
bool rounds_all(void);
/* The factor by which "brief" in DSM_TEST_ROUNDS thins the costliest kills further, or else 1. */
unsigned rounds_thinning(void);

#endif
