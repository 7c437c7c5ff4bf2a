/* Anti-entropy: repairing replicas from each other while they stay open.
 *
 * A pull makes one replica, the target, take what another one, the source, has:
 *
 *   1 complete both digests           2 read the source's position in each log
 *   3 find the difference             4 merge it in batches, as the link allows (difference.h)
 *   5 at level eventual, move the target up to the positions of step 2
 *
 * A round is a pull for each ordered pair of replicas whose link is not cut.
 *
 * A resynchronization is one pull for an eventual replica that has lost its position in a log. The
 * target rejoins the log at step 2, so that writers do not leave it behind again. From then on it
 * applies new records, but its vector clock does not advance in that log until step 5. Causal and
 * sequential replicas cannot show a partial repair, and are closed for theirs (join.h).
 *
 *   I  a vector clock never claims a write that a repair has yet to bring
 *   I  no lock is held between two steps, and any number of processes may repair at once
 *
 * A dsm_reconcile_run is private to one thread. After a kill, the next process starts at step 1.
 */
#ifndef DSM_REPLICA_ANTI_ENTROPY_H
#define DSM_REPLICA_ANTI_ENTROPY_H

#include "difference.h"
#include "apply.h"

typedef enum dsm_reconcile_phase {
  DSM_RECONCILE_DONE = 0,
  DSM_RECONCILE_PREPARE, /* a round first applies the logs and checks each replica's digest */
  DSM_RECONCILE_COMPARE,
  DSM_RECONCILE_TRANSFER,
} dsm_reconcile_phase;

typedef struct dsm_reconcile_run {
  dsm_reconcile_phase phase;
  bool is_round, recompute;
  unsigned source, target;
  uint32_t links_cut;   /* pulls of the round that were skipped because of cut links */
  uint64_t compared_ns; /* when the digests were compared */
  uint64_t due_ns;      /* after DSM_RETRY: when to step again; UINT64_MAX if that is unknown */
  dsm_log_positions source_logs; /* the source's log positions */
  dsm_difference difference;
} dsm_reconcile_run;

/* Starts a round. With `recompute`, all digests are first rebuilt from the objects. */
void dsm_reconcile_start_round(dsm_reconcile_run *run, bool recompute);
/* Starts to resynchronize the replica. False if it does not need that or no source is reachable.
 * Unless `insist` is set, also false if another process is working on it. */
bool dsm_reconcile_start_resync(dsm_call *call, const dsm_group *group, unsigned replica,
                                bool force, dsm_reconcile_run *run);
/* Does a bounded amount of work. Returns DSM_RETRY if a slow link or a closed replica delays it.
 * The step may be repeated after any error. Waits at most call->wait_ms for a lock. */
dsm_status dsm_reconcile_step(dsm_call *call, const dsm_group *group, dsm_reconcile_run *run);
/* Frees the run's memory, whether or not it is done. */
void dsm_reconcile_stop(dsm_reconcile_run *run);

/* Resynchronizes the replica in one call, if needed. Work over slow links is left to the
 * followers. */
dsm_status dsm_reconcile_resync(dsm_call *call, const dsm_group *group, unsigned replica,
                                bool force);

/* The time between background rounds, or DSM_INTERVAL_NEVER. */
uint64_t dsm_reconcile_interval_us(const dsm_group *group);
/* Sets the interval, unless it is already set. */
void dsm_reconcile_set_interval(const dsm_group *group, uint64_t interval_us);
/* True if a background round is due and this thread has claimed it. */
bool dsm_reconcile_claim_round(const dsm_group *group, uint64_t now_ns);

/* Cumulative repair statistics of the region. */
typedef struct dsm_reconcile_totals {
  uint64_t rounds, keys_compared, keys_repaired, bytes_copied, updates_dropped;
} dsm_reconcile_totals;
dsm_reconcile_totals dsm_reconcile_read_totals(const dsm_group *group);

/* Injects a fault: the replica applies the records that have arrived, and then drops the next
 * `count` remote updates (apply.h). */
dsm_status dsm_reconcile_drop_updates(dsm_call *call, const dsm_group *group, unsigned replica,
                                      uint64_t count);

#endif
