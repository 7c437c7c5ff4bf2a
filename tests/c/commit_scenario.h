/* Transaction scenarios: the values of six keys before and after one transaction.
 *
 * Wherever the committing process dies, all keys have their old values or all have their new ones.
 */
#ifndef DSM_TESTS_COMMIT_SCENARIO_H
#define DSM_TESTS_COMMIT_SCENARIO_H

#include "../../csrc/transaction/transaction.h"
#include "fixture.h"

#define COMMIT_SCENARIO_KEYS 6u
#define COMMIT_SCENARIO_BYTES_MAX 32768u

typedef struct commit_scenario {
  const char *name;
  item before[COMMIT_SCENARIO_KEYS], after[COMMIT_SCENARIO_KEYS];
  uint64_t others; /* other keys, which never change */
} commit_scenario;

extern const commit_scenario commit_scenarios[];
extern const unsigned commit_scenario_count;

/* A transaction's buffers. They are static, because a simulated kill jumps out of it. */
typedef struct workspace {
  fixture_key keys[COMMIT_SCENARIO_KEYS];
  dsm_access accesses[COMMIT_SCENARIO_KEYS];
  dsm_access *order[COMMIT_SCENARIO_KEYS];
  dsm_part parts[COMMIT_SCENARIO_KEYS];
  uint8_t bytes[COMMIT_SCENARIO_KEYS][COMMIT_SCENARIO_BYTES_MAX];
} workspace;

/* Version of a key, 0 if it is absent. */
uint64_t commit_scenario_version(fixture *by, const dsm_key *key);
/* Makes the access that brings one key to the wanted item: a read if it holds it already. */
void commit_scenario_access(fixture *by, workspace *work, uint32_t at, item wanted);
/* Brings all keys to the wanted items, in one transaction. */
dsm_status commit_scenario_bring(fixture *by, workspace *work, const item *wanted);
bool commit_scenario_holds(fixture *by, const item *wanted);
/* Puts the other keys, and sets all keys to their initial values. */
void commit_scenario_begin(const commit_scenario *self, fixture *by, workspace *work);
/* Ends the test unless all keys are old or all are new, and equal at all replicas. Other keys must
 * be unchanged, and the stripes must accept commits. */
void commit_scenario_verify(const commit_scenario *self, fixture *by, workspace *work);
/* Everything is deleted: no page may be in use or in limbo, and check is clean. */
void commit_scenario_verify_empty(const commit_scenario *self, fixture *by);

#endif
