/* Tests a kill at every instruction, for one scenario and one replication factor.
 *
 * The test uses three clusters with the same configuration. The victim changes the first. The
 * second receives each state that the victim's death could leave. The third receives each state
 * that a death during the recovery could leave.
 */
#ifndef DSM_TESTS_KILL_STEP_H
#define DSM_TESTS_KILL_STEP_H

#include "survivor.h"
#include "trace.h"

typedef enum step_thoroughness { STEP_QUICK, STEP_FULL, STEP_LONG } step_thoroughness;

typedef struct step_counts {
  uint64_t instructions, states, saw_old, saw_new, wrong;
} step_counts;

/* A saved state: the bytes that recovery will find, and the victim's position. */
typedef struct saved_state {
  snapshot bytes; /* empty if another kept state has the same digest */
  uint64_t step, digest;
  trace_place place;
  uint32_t thread;
  survivor_outcome outcome;
} saved_state;

typedef struct stage {
  outside victim, copy, second; /* the three clusters */
  dsm_cluster *owner;           /* of the first one */
  snapshot before;              /* its bytes before the change */
  world world;
  change change;
  const scenario *scenario;
  saved_state *saved;
  uint64_t saved_count, saved_capacity;
} stage;

void stage_open(stage *self, const scenario *scenario, uint32_t replicas);
void stage_close(stage *self);
/* Unlinks the segments. It is safe in a signal handler. */
void stage_unlink_all(void);

/* Steps through the change; verifies every distinct state on a copy. Keeps the states from which
 * recovery is to be stepped. */
step_counts step_change(stage *self, step_thoroughness thoroughness);
/* Steps through recovery from the kept states; verifies each of its distinct states. */
step_counts step_recovery(stage *self);
/* One real SIGKILL per distinct state. */
step_counts step_kill(stage *self);
/* Sends SIGKILL at random times to a process that is always busy. */
step_counts step_random_kills(uint32_t replicas, unsigned kills, uint64_t seed);

/* Prints a failure with everything needed to reproduce it. */
void step_report(const stage *self, const char *phase, uint64_t step, const char *wrong);

#endif
