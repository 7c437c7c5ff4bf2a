/* Single-key scenarios for the crash tests: an initial state, one change, and a final state.
 *
 * The change applies to key 0. Keys 1 to `others` are in the same stripe and must never change.
 * Wherever a process dies, key 0 has its old or its new state at every replica.
 */
#ifndef DSM_TESTS_SCENARIO_H
#define DSM_TESTS_SCENARIO_H

#include "fixture.h"

typedef struct scenario {
  const char *name;
  item before, after;     /* of key 0 */
  uint64_t others;        /* keys that exist beside it … */
  uint64_t other_bytes;   /* … each of that many bytes */
  uint64_t node_bytes;    /* 0: the usual 4 MiB */
  unsigned stride;        /* of crash points, unless all rounds are asked for */
  void (*act)(fixture *); /* NULL: bring key 0 from before to after */
  bool pins;              /* the change ends holding or dropping pins */
} scenario;

extern const scenario scenarios[];
extern const unsigned scenario_count;

/* Creates a scenario's cluster "ctest-<suffix>", with one stripe, three nodes and the initial
 * keys. */
fixture scenario_begin(const scenario *self, uint32_t replicas, const char *cluster);
/* Restores the initial keys. */
void scenario_rewind(const scenario *self, fixture *by);
/* The change itself. */
void scenario_act(const scenario *self, fixture *by);
/* Runs a change that may fail. Only for scenarios with a single operation. */
dsm_status scenario_try(const scenario *self, fixture *by);
/* Ends the test unless key 0 is `before`, `after` or a non-absent `also`, and is intact and equal
 * at all replicas. The other keys must be unchanged, and the stripe must be writable. */
void scenario_verify(const scenario *self, fixture *by, const item *also);
/* Everything is deleted: no page may be in use or in limbo, and check is clean. */
void scenario_verify_empty(const scenario *self, fixture *by);

#endif
