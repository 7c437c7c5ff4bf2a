/* A crash test scenario for a replicated region. The victim adds, puts small and large values,
 * deletes, and follows the logs. It loses a replica's log position or an object, resynchronizes
 * that replica, and collects tombstones.
 *
 * At the end, all replicas are equal. Acknowledged changes are present, and each addition is
 * applied once. An interrupted change is either present or absent. No page is leaked once all keys
 * are deleted and the tombstones are collected.
 */
#ifndef DSM_TESTS_REPLICA_SCENARIO_H
#define DSM_TESTS_REPLICA_SCENARIO_H

#include "replica_fixture.h"

typedef struct replica_kind {
  const char *name;
  dsm_level level;
  uint8_t conflict;
  bool uses_consensus;
} replica_kind;

#define REPLICA_KINDS 5u
extern const replica_kind replica_kinds[REPLICA_KINDS];

/* The operations that all processes together have started, and those that were acknowledged. */
typedef struct replica_tally {
  uint64_t started, added;
  uint64_t large;   /* seed of the latest acknowledged large value */
  uint64_t pending; /* seed of a later value that is not acknowledged */
} replica_tally;

replica_fixture replica_scenario_open(fixture *by, const replica_kind *kind);
/* Works at every replica, starting with `from`. */
void replica_scenario_work(const replica_kind *kind, replica_tally *self, fixture *by,
                           unsigned from);
/* Checks the postconditions. */
void replica_scenario_verify(const replica_kind *kind, const replica_tally *self, fixture *by);

#endif
