/* A crash test scenario in which an array loses files. All elements hold the same number, so that a
 * torn block is detected. */
#ifndef DSM_TESTS_ARRAY_REPAIR_SCENARIO_H
#define DSM_TESTS_ARRAY_REPAIR_SCENARIO_H

#include "../../csrc/array/array.h"
#include "fixture.h"

#define SCENARIO_PAGES 8u
#define SCENARIO_WORDS (SCENARIO_PAGES * DSM_PAGE_BYTES / 8)
#define SCENARIO_BEFORE 11u

/* Creates the array with every element set to SCENARIO_BEFORE. */
dsm_status array_repair_scenario_make(fixture *by, uint32_t replicas, bool undo);
/* Finds the array's directory entry and number. */
dsm_status array_repair_scenario_find(fixture *by, uint32_t *entry, uint64_t *number);
/* Opens the array as users do, repairing lost files first. */
dsm_status array_repair_scenario_open(fixture *by, dsm_array *array);
/* Writes one number everywhere. */
void array_repair_scenario_write(fixture *by, uint64_t value);
/* The number that all elements of a snapshot hold, or 0 if it is torn. */
uint64_t array_repair_scenario_shown(fixture *by);
/* Ends the test if a check finds a problem. */
void array_repair_scenario_require_sound(fixture *by);

#endif
