/* Crash test scenarios for one array: create, write, restore, replace and remove.
 *
 * Each page of the array holds one number, so that a torn block is detected. After a kill, all
 * pages of the block must be old or all must be new. Other pages must be unchanged, backups must
 * equal the primary, and nothing that the dead process was creating may remain.
 */
#ifndef DSM_TESTS_ARRAY_SCENARIO_H
#define DSM_TESTS_ARRAY_SCENARIO_H

#include "../../csrc/array/array.h"
#include "fixture.h"

typedef enum deed {
  DEED_CREATE,
  DEED_WRITE,
  DEED_RESTORE,
  DEED_REPLACE,
  DEED_DELETE,
  DEED_COUNT
} deed;

typedef struct array_scenario {
  deed what;
  uint32_t replicas;
  bool undo, raw;
} array_scenario;

/* The scenarios by number, from 0; false beyond the last. */
bool array_scenario_take(unsigned number, array_scenario *out);

/* Sets up the initial state. */
void array_scenario_begin(array_scenario *self, fixture *by);
/* Runs the operation. */
void array_scenario_act(array_scenario *self, fixture *by);
/* Recovers as a survivor without private state would. */
void array_scenario_recover(array_scenario *self, fixture *by);
/* Ends the test unless the array has its old or new state (or a survivor's, if `rescued`) and is
 * still usable. Returns the number of its segments. */
uint32_t array_scenario_verify(array_scenario *self, fixture *by, bool rescued);
/* Maps the array. False if it does not exist. */
bool array_scenario_open(fixture *by, dsm_array *array);
/* Removes the array. */
void array_scenario_end(fixture *by);
/* For messages. */
const char *array_scenario_name(const array_scenario *self);

#endif
