/* Runs an action up to its n-th crash point.
 *
 * crash_jump leaves the action by a jump. It is for the simulated kernel, where the caller then
 * declares the process dead. crash_kill_at makes the real process send itself SIGKILL.
 */
#ifndef DSM_TESTS_CRASH_HOOK_H
#define DSM_TESTS_CRASH_HOOK_H

#include "../../csrc/base/atomic.h"

/* Runs the action; true if it was left at its point number `at` (from 1; 0: never). */
bool crash_jump(unsigned at, void (*action)(void *), void *context);
/* A kill: the crash point's name, and the time just before it. */
typedef struct crash_death {
  dsm_atomic_u64 at_ns;
  char point[56];
} crash_death;
/* Arms a SIGKILL at crash point number `at`, which is recorded in *death. */
void crash_kill_at(unsigned at, crash_death *death);
/* Points met by the latest crash_jump, and the name of the last of them. */
unsigned crash_points(void);
const char *crash_point_name(void);

#endif
