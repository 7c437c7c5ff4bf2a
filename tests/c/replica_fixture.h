/* A fixture for the C tests: one replicated region, as seen by one process. It submits changes at
 * any replica and inspects each replica's contents. Values are patterns (fixture.h), so a mix of
 * two values is always detected. */
#ifndef DSM_TESTS_REPLICA_FIXTURE_H
#define DSM_TESTS_REPLICA_FIXTURE_H

#include "../../csrc/replica/submit.h"
#include "fixture.h"

typedef struct replica_fixture {
  fixture *by;
  dsm_group group;
} replica_fixture;

/* Opens or creates the region "feed" of that level, with three replicas. */
replica_fixture replica_open(fixture *by, dsm_level level, uint8_t conflict);
/* Opens or creates a consensus region whose requests are all decided immediately. */
replica_fixture replica_open_consensus(fixture *by);

/* These change a key at one replica. *result is the version or the sum. */
dsm_status replica_put(replica_fixture *self, unsigned replica, uint64_t number, uint64_t seed,
                       uint64_t bytes, uint64_t *result);
dsm_status replica_put_if(replica_fixture *self, unsigned replica, uint64_t number, uint64_t seed,
                          uint64_t version, uint64_t *result);
dsm_status replica_delete(replica_fixture *self, unsigned replica, uint64_t number);
dsm_status replica_add(replica_fixture *self, unsigned replica, uint64_t number, int64_t difference,
                       uint64_t *result);

/* Reads a key from one replica. */
item replica_get(replica_fixture *self, unsigned replica, uint64_t number);

/* Applies all available records at all replicas. True if some remain. */
bool replica_follow(replica_fixture *self);
/* Ends the test unless all copies hold the same under these keys, once everything is applied. */
void replica_require_equal(replica_fixture *self, uint64_t keys);

#endif
