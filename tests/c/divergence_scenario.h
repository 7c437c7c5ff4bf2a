/* Replicas that have diverged, their repair, and the checks that must hold wherever it is killed.
 *
 * The last replica drops updates, and is then cut off for more writes than a log holds. Both sides
 * put, add and delete. The scenario is shared by the simulated kills and the real ones.
 */
#ifndef DSM_TESTS_DIVERGENCE_SCENARIO_H
#define DSM_TESTS_DIVERGENCE_SCENARIO_H

#include "replica_scenario.h"

/* Creates the divergence, and heals the links. */
void divergence_create(const replica_kind *kind, fixture *by);
/* Resynchronizes, runs a round and removes the tombstones. */
void divergence_repair(const replica_kind *kind, fixture *by);
/* After a repair that may have been killed. */
void divergence_check(const replica_kind *kind, fixture *by);

/* Runs one round of anti-entropy, and returns what it did. */
typedef struct round_result {
  uint64_t compared, repaired;
} round_result;
round_result divergence_round(replica_fixture *feed, bool recompute);
/* Ends the test unless the digests are the same as those recomputed from the objects. */
void divergence_require_exact_digests(replica_fixture *feed);

#endif
