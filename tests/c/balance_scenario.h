/* A crash test scenario that adds one node, removes another, and writes keys between the steps.
 *
 * Wherever the rebalancing process dies, a process without any private state must reach the same
 * result: all keys have their written values, shares are even, and no leftovers or extra segments
 * remain.
 */
#ifndef DSM_TESTS_BALANCE_SCENARIO_H
#define DSM_TESTS_BALANCE_SCENARIO_H

#include "fixture.h"

#define BALANCE_STRIPES 16u

/* Creates the cluster of three nodes, with its keys in it. */
fixture balance_scenario_begin(const char *cluster, uint32_t replicas);
void balance_scenario_act(fixture *by);
/* Continues the rebalance to its end. */
void balance_scenario_complete(fixture *by, bool writes);
/* Retires dead processes, completes the rebalance, and checks the postconditions. */
void balance_scenario_verify(fixture *by);

#endif
