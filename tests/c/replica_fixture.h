/* A replicated region as one process sees it, for the C tests: changes from a seat, and what each
 * seat's copy holds. Values are patterns (fixture.h), so that bytes of two values never pass for
 * one.
 */
#ifndef DSM_TESTS_REPLICA_FIXTURE_H
#define DSM_TESTS_REPLICA_FIXTURE_H

#include "../../csrc/replica/submit.h"
#include "fixture.h"

typedef struct replica_fixture {
  fixture *by;
  dsm_group group;
} replica_fixture;

/* Opens or makes the region "feed" of that level, with three seats. */
replica_fixture replica_open(fixture *by, dsm_level level, uint8_t conflict);
/* The same, for a region whose members agree; all that they are asked for is agreed on at once. */
replica_fixture replica_open_consensus(fixture *by);

/* Changes of a key from a seat; *result is the version, or the sum. */
dsm_status replica_put(replica_fixture *self, unsigned replica, uint64_t number, uint64_t seed,
                       uint64_t bytes, uint64_t *result);
dsm_status replica_put_if(replica_fixture *self, unsigned replica, uint64_t number, uint64_t seed,
                          uint64_t version, uint64_t *result);
dsm_status replica_delete(replica_fixture *self, unsigned replica, uint64_t number);
dsm_status replica_add(replica_fixture *self, unsigned replica, uint64_t number, int64_t difference,
                       uint64_t *result);

/* What the copy of a seat holds. */
item replica_get(replica_fixture *self, unsigned replica, uint64_t number);

/* Applies at all seats what can be applied. True if something is left. */
bool replica_follow(replica_fixture *self);
/* Ends the test unless all copies hold the same under these keys, once everything is applied. */
void replica_require_equal(replica_fixture *self, uint64_t keys);

#endif
