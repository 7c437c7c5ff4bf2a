/* An array that loses files, for the crash tests: every element holds one number, so that a torn
 * block is seen.
 */
#ifndef DSM_TESTS_ARRAY_REPAIR_STORY_H
#define DSM_TESTS_ARRAY_REPAIR_STORY_H

#include "../../csrc/array/array.h"
#include "fixture.h"

#define STORY_PAGES 8u
#define STORY_WORDS (STORY_PAGES * DSM_PAGE_BYTES / 8)
#define STORY_BEFORE 11u

/* Makes it, every element STORY_BEFORE. */
dsm_status array_repair_story_make(fixture *by, uint32_t replicas, bool undo);
/* Its place in the directory, and its number. */
dsm_status array_repair_story_find(fixture *by, uint32_t *entry, uint64_t *number);
/* Opens it as its users do: what has lost files is repaired first. */
dsm_status array_repair_story_open(fixture *by, dsm_array *array);
/* Writes one number everywhere. */
void array_repair_story_write(fixture *by, uint64_t value);
/* The number that a snapshot shows everywhere; 0: torn. */
uint64_t array_repair_story_shown(fixture *by);
/* Ends the test unless check finds nothing. */
void array_repair_story_require_sound(fixture *by);

#endif
