/* A survivor attaches to a cluster in which a process died, recovers it, and checks the following:
 *
 *   1  a read before any repair returns the old or the new value
 *   2  after the stripe is locked and thus repaired, that read does not revert from new to old
 *   3  all other keys are unchanged, and every replica equals the primary
 *   4  a check is clean, and the region has the correct length
 *   5  further puts, adds and deletes work. Once all keys are deleted, only spare pages are in use
 */
#ifndef DSM_TESTS_KILL_SURVIVOR_H
#define DSM_TESTS_KILL_SURVIVOR_H

#include "world.h"

typedef enum survivor_outcome { SAW_OLD, SAW_NEW } survivor_outcome;

/* Returns NULL, or a static description of the failure, and prints the details. `dead` is a
 * participant that really died and must be retired, or DSM_NOBODY. */
const char *survivor_verify(const char *cluster, const world *before, const change *change,
                            uint32_t dead, survivor_outcome *outcome);

#endif
