/* Single-steps a child process through an operation.
 *
 * The child attaches to the cluster and runs the operation between two breakpoints. trace_step
 * executes one instruction. trace_changed compares all backed bytes of the segments with their
 * state at its previous call. The child never outlives the tracer.
 *
 * dsm_os_segment_populate counts as a single step. It reads small kernel files through the C
 * library and requests memory, and its effects on a segment are seen when it returns.
 *
 * To reach the same instruction in another child, the tracer runs at full speed to a landmark and
 * steps from there. The landmark is the last rarely executed instruction before the target.
 */
#ifndef DSM_TESTS_KILL_TRACE_H
#define DSM_TESTS_KILL_TRACE_H

#include <sys/types.h>

#include "../../csrc/node/cluster.h"
#include "snapshot.h"

typedef dsm_status trace_operation(dsm_call *call, const void *context);

/* Where a run is: the n-th execution of an instruction, then so many steps. */
typedef struct trace_place {
  uint64_t landmark, execution, steps_after;
} trace_place;

typedef struct trace_visits {
  uint64_t address, count;
} trace_visits;

typedef struct trace {
  const outside *segments;
  snapshot shadow; /* the segments' bytes at the last comparison */
  uint64_t blocks;
  pid_t child;
  uint32_t participant;
  uint64_t steps;
  trace_place place;
  trace_visits *visits; /* per address, open addressing */
  bool after_syscall;
  bool touched_unbacked; /* a page got memory by a store instead of by a request (I-9) */
  uint32_t *shared;      /* the child's participant, then its status + 1 */
} trace;

/* Starts a child and lets it run up to the first breakpoint. */
void trace_start(trace *self, const outside *segments, trace_operation *operation,
                 const void *context);
/* One instruction; false at the second breakpoint. */
bool trace_step(trace *self);
bool trace_changed(trace *self);
/* Runs a child that was just started to a place that another one had reached. */
void trace_run_to(trace *self, const trace_place *place);
/* The number of pages with data that were never compared. It is 0 unless a store went unwatched. */
uint64_t trace_unwatched(const trace *self);
/* SIGKILL, and waits for the end. */
void trace_kill(trace *self);
/* Lets the child end the operation; its status. */
dsm_status trace_finish(trace *self);
void trace_close(trace *self);

#endif
