/* A crash test scenario with a checkpoint and a concurrent writer.
 *
 * Objects of every size are overwritten, deleted, added, committed and moved before, during and
 * after their scan. Whichever process dies, a completed checkpoint matches its snapshot point
 * exactly, writers continue, and the next checkpoint captures the current data. At the end, no
 * saved object, pin, limbo run or page remains allocated.
 */
#ifndef DSM_TESTS_CHECKPOINT_SCENARIO_H
#define DSM_TESTS_CHECKPOINT_SCENARIO_H

#include "checkpoint_sink.h"
#include "fixture.h"

#define CUT_NODES 3u
#define CUT_STRIPES 4u

/* Keys up to COMMIT_SCENARIO_KEYS are the transaction's; the last one is a counter, some are
 * absent. */
void checkpoint_scenario_fill(fixture *by);
/* Makes one change, which depends on the step. */
void checkpoint_scenario_change(fixture *by, uint32_t step);
void checkpoint_scenario_inspect(fixture *by, item *items);
void checkpoint_scenario_require_same(const item *found, const item *expected, const char *what);
void checkpoint_scenario_require_nothing_saved(fixture *by);
/* Takes the next checkpoint; then all keys are deleted, and nothing may be left. */
void checkpoint_scenario_verify(fixture *by, bool retire);

#endif
