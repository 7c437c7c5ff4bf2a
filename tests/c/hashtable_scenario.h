/* Calls on a hash table, and the check of what a kill during one of them has left.
 *
 * All keys fall into two shards, so that few keys make a shard grow. The simulated kernel and the
 * kills at every instruction use the same scenarios.
 */
#ifndef DSM_TESTS_HASHTABLE_SCENARIO_H
#define DSM_TESTS_HASHTABLE_SCENARIO_H

#include "../../csrc/hashtable/batch.h"

#define TABLE_CLEAR ((dsm_ht_operation)100)

/* The table has the keys below `filled`. The call has `count` keys from `first` on. */
typedef struct table_scenario {
  const char *name;
  dsm_ht_operation operation;
  bool has_strings, has_once;
  unsigned filled, first, count;
  unsigned long_bytes; /* of the call's last key, or 0 */
} table_scenario;

/* The list ends with an entry that has no name. */
extern const table_scenario table_scenarios[];

/* Creates the table in a new file, and selects the scenario for the other functions. */
void table_prepare(const table_scenario *scenario, dsm_ht *table, const dsm_os_segment *file);
dsm_status table_operate(dsm_ht *table);
/* Checks the keys and the ownership of all memory, completes the call, and checks them again.
 * Returns what is wrong, or NULL. */
const char *table_verify(dsm_ht *table);

#endif
