/* A crash test scenario in which one node's segment is corrupted and then repaired.
 *
 * The segment of node 0 is corrupted or unlinked. A process repairs it in place, verifies it as the
 * node's next process would, or replaces it. Wherever that process dies, the next one can read
 * every value that has a replica. It also reaches the same result: nothing is lost or leaked, and
 * the number of nodes is unchanged.
 */
#ifndef DSM_TESTS_REPAIR_SCENARIO_H
#define DSM_TESTS_REPAIR_SCENARIO_H

#include "fixture.h"

#define REPAIR_STRIPES 4u /* so that each node is the primary of one */

typedef enum repair_way {
  REPAIR_IN_PLACE,
  REPAIR_TAKEOVER, /* verification by a node's next process */
  REPAIR_REPLACE,  /* a new segment, as the coordinator creates it */
} repair_way;

typedef struct repair_scenario {
  const char *name;
  void (*corruption)(fixture *by);
  repair_way way;
  uint32_t nodes;
  uint32_t replicas; /* fewest with which nothing is lost */
} repair_scenario;

extern const repair_scenario repair_scenarios[];
extern const unsigned repair_scenario_count;

/* Creates the cluster, with its keys in it. */
fixture repair_scenario_begin(const repair_scenario *self, const char *cluster, uint32_t replicas);
/* Runs one round of the repair. */
void repair_scenario_repair(const repair_scenario *self, fixture *by);
/* Ends the test unless a survivor without private state can read everything immediately and
 * complete the repair. */
void repair_scenario_verify(const repair_scenario *self, fixture *by);

#endif
