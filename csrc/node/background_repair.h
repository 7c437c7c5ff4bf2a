/* Anti-entropy of one region, as a background thread runs it: one bounded step at a time.
 *
 * The steps are resynchronizations of eventual replicas, rounds that are due, and the audits that
 * follow a round (replica/anti_entropy.h, replica/digest.h). Followers run them for replicated
 * regions (follower.h), and the applier runs them for consensus regions (applier.h).
 *
 * A dsm_background_repair is private to one thread, and starts as all zeros.
 */
#ifndef DSM_NODE_BACKGROUND_REPAIR_H
#define DSM_NODE_BACKGROUND_REPAIR_H

#include "../replica/anti_entropy.h"

typedef struct dsm_background_repair {
  dsm_reconcile_run resync, round;
  uint64_t failing_ns[2]; /* when the steps of each run started failing; 0: not failing */
  uint64_t audit_ns;      /* time spent on audits so far */
  uint32_t audits;        /* blocks still to be audited after the latest round */
  uint64_t resync_ns;     /* when the latest resynchronization started */
  uint64_t resync_due_ns; /* none starts before this time */
  uint64_t deferred_ns[DSM_GROUP_SIZE_MAX]; /* a replica without memory is left alone until then */
} dsm_background_repair;

/* Like dsm_replica_follow. After DSM_STORE_FULL it returns that status for a while without trying,
 * because each attempt at a repair may read the whole region. */
dsm_status dsm_background_follow(dsm_call *call, const dsm_group *group, unsigned replica,
                                 dsm_background_repair *self, dsm_follow *some);

/* Takes one step of each kind that is due. True if more can be done at once. Lowers *wait_us if a
 * step should be repeated sooner. */
bool dsm_background_repair_step(dsm_space *space, const dsm_group *group,
                                dsm_background_repair *self, uint32_t *wait_us);
/* Frees the memory of unfinished repairs. */
void dsm_background_repair_stop(dsm_background_repair *self);

/* Lowers *wait_us so that the thread wakes at due_ns. UINT64_MAX: nothing is due. */
static inline void dsm_wake_by(uint64_t due_ns, uint32_t *wait_us) {
  if (due_ns == UINT64_MAX) return;
  uint64_t now_ns = dsm_os_monotonic_ns();
  uint64_t due_us = due_ns > now_ns ? (due_ns - now_ns) / 1000 + 1 : 1;
  if (due_us < *wait_us) *wait_us = (uint32_t)due_us;
}

#endif
