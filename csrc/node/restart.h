/* The rule for restarting a worker, an actor or a keeper, as a pure function.
 *
 * A start has failed if its process exits before it is ready. Only consecutive failed starts cause
 * a pause, so a process that was ready is replaced at once, any number of times.
 */
#ifndef DSM_NODE_RESTART_H
#define DSM_NODE_RESTART_H

#include <stdbool.h>
#include <stdint.h>

#define DSM_RESTART_PAUSES_FROM 3u /* failed starts */
#define DSM_RESTART_GIVES_UP_AT 8u
#define DSM_RESTART_COUNT_MAX 12u /* bounds the pause at 25.6 s */
#define DSM_RESTART_FIRST_PAUSE_NS 50000000ull

typedef struct dsm_restart {
  uint32_t failed_starts; /* consecutive ones */
  bool gives_up;          /* the calls that wait for the process must fail */
  uint64_t pause_ns;      /* before the next start */
} dsm_restart;

/* Decides what follows an exit. `failed_starts` is that of the previous decision, or 0. */
static inline dsm_restart dsm_restart_decide(uint32_t failed_starts, bool was_ready) {
  if (was_ready) return (dsm_restart){0};
  uint32_t count =
      failed_starts < DSM_RESTART_COUNT_MAX ? failed_starts + 1 : DSM_RESTART_COUNT_MAX;
  dsm_restart next = {.failed_starts = count, .gives_up = count >= DSM_RESTART_GIVES_UP_AT};
  if (count >= DSM_RESTART_PAUSES_FROM)
    next.pause_ns = DSM_RESTART_FIRST_PAUSE_NS << (count - DSM_RESTART_PAUSES_FROM);
  return next;
}

#endif
