/* Anti-entropy: repairing replicas from each other while they stay open.
 *
 * A pull makes one replica, the target, take what another one, the source, has:
 *
 *   1 complete both digests           2 read the source's place in each log
 *   3 find the difference             4 merge it in batches, as the link allows (difference.h)
 *   5 at level eventual, move the target up to the places of step 2
 *
 * A round is a pull for each ordered pair of replicas whose link is not cut.
 *
 * A resynchronization is one pull for an eventual replica that has lost its place in a log. The
 * target rejoins the log at step 2, so that writers do not leave it behind again. From then on it
 * applies new records, but its vector clock does not advance in that log until step 5. Causal and
 * sequential replicas cannot show a partial repair, and are closed for theirs (join.h).
 *
 *   I  a vector clock never claims a write that a repair has yet to bring
 *   I  no lock is held between two steps, and any number of processes may repair at once
 *
 * A dsm_repair_run is private to one thread. Killed anywhere: the next process starts at step 1.
 */
#ifndef DSM_REPLICA_ANTI_ENTROPY_H
#define DSM_REPLICA_ANTI_ENTROPY_H

#include "difference.h"
#include "apply.h"

typedef enum dsm_repair_phase {
  DSM_REPAIR_DONE = 0,
  DSM_REPAIR_PREPARE, /* a round applies the logs and checks the digests of each seat first */
  DSM_REPAIR_COMPARE,
  DSM_REPAIR_TRANSFER,
} dsm_repair_phase;

typedef struct dsm_repair_run {
  dsm_repair_phase phase;
  bool is_round, recompute;
  unsigned source, target;
  uint32_t links_cut;   /* pulls of the round that were skipped */
  uint64_t compared_ns; /* when the digests were compared */
  uint64_t due_ns;      /* after DSM_RETRY: when to step again; UINT64_MAX if that is unknown */
  dsm_places places;    /* the source's */
  dsm_difference difference;
} dsm_repair_run;

/* Starts a round. With `recompute`, all digests are first rebuilt from the objects. */
void dsm_repair_start_round(dsm_repair_run *run, bool recompute);
/* Starts to resynchronize the seat. False if it needs none, or no source can be reached. Unless
 * `insist` is set, also false if another process is at work on it. */
bool dsm_repair_start_resync(dsm_call *call, const dsm_group *group, unsigned replica, bool insist,
                             dsm_repair_run *run);
/* Does a bounded amount of work. DSM_RETRY: a slow link or a closed replica holds it back. After
 * any error the step may be repeated. Blocks for a lock, at most call->wait_ms. */
dsm_status dsm_repair_step(dsm_call *call, const dsm_group *group, dsm_repair_run *run);
/* Frees the run's memory, whether or not it is done. */
void dsm_repair_stop(dsm_repair_run *run);

/* Resynchronizes the seat in one call, if it needs that. Slow links are left to the followers. */
dsm_status dsm_repair_resync(dsm_call *call, const dsm_group *group, unsigned replica, bool insist);

/* The time between background rounds, or DSM_INTERVAL_NEVER. */
uint64_t dsm_repair_interval_us(const dsm_group *group);
/* Sets it, unless it is set. */
void dsm_repair_set_interval(const dsm_group *group, uint64_t interval_us);
/* Whether a background round is due and this thread is to run it. */
bool dsm_repair_claim_round(const dsm_group *group, uint64_t now_ns);

/* What all repairs of the region have done so far. */
typedef struct dsm_repair_totals {
  uint64_t rounds, keys_compared, keys_repaired, bytes_copied, updates_dropped;
} dsm_repair_totals;
dsm_repair_totals dsm_repair_read_totals(const dsm_group *group);

/* Injects a fault: the seat applies what has arrived, and drops the next `count` remote updates
 * (apply.h). */
dsm_status dsm_repair_drop_updates(dsm_call *call, const dsm_group *group, unsigned replica,
                                   uint64_t count);

#endif
