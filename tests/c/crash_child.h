/* A real child process that runs an action and sends itself SIGKILL at its n-th crash point.
 *
 * The child announces its death through a shared word, which one child uses at a time. The parent
 * can therefore continue immediately, without waiting for the child to exit.
 */
#ifndef DSM_TESTS_CRASH_CHILD_H
#define DSM_TESTS_CRASH_CHILD_H

#include <sys/types.h>

#include "fixture.h"

/* Forks a child that attaches to the cluster, if one is named, and runs the action. It exits with
 * status 0 unless it dies at point `at` (0: never). */
pid_t crash_child_start(unsigned at, const char *cluster, void (*act)(void *context, fixture *self),
                        void *context);
/* Like crash_child_start, but uses the inherited mappings, because a segment may be unlinked. */
pid_t crash_child_fork(unsigned at, const fixture *parent,
                       void (*act)(void *context, fixture *self), void *context);
/* Waits until it is about to die, or has ended; the time just before its death, or 0. */
uint64_t crash_child_dies(pid_t child);
/* Waits for the child. True if it was killed, false if it finished. Any other exit fails the
 * test. */
bool crash_child_killed(pid_t child);
/* Appends the last child's crash point to fixture_scenario. `second` is its number if it was a
 * successor. */
void crash_child_describe(unsigned second);
/* Requires that no segment of the cluster or its arrays still exists. */
void crash_child_require_nothing_left(const char *cluster);
/* The number of kills at crash points with this name prefix. */
unsigned crash_child_deaths(const char *prefix);

#endif
