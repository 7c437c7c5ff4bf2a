/* Read sets: ensure that all of a transaction's reads so far form a consistent snapshot.
 *
 * Each read records its stripe's generation, and each new read revalidates the earlier ones. A
 * stripe with the same generation is unchanged. For other stripes, the key's version is compared.
 * Code between two reads thus never sees values that did not coexist, even in a transaction that
 * will fail.
 *
 * A commit changes its stripes one at a time. Each stays armed from before the commit's first
 * change until its own change is done. A reader that has seen one new value therefore finds every
 * other stripe armed or changed. So validation checks for an armed stripe before it checks the
 * generation, and waits for a stripe that is armed.
 *
 * Only dsm_read_set_wait takes a lock. A kill leaves no state behind.
 */
#ifndef DSM_TRANSACTION_READ_SET_H
#define DSM_TRANSACTION_READ_SET_H

#include "../object/read.h"

typedef struct dsm_observation {
  dsm_read read;
  uint64_t version; /* 0: absent */
} dsm_observation;

/* Looks up the key. Returns DSM_OK, DSM_NOT_FOUND, DSM_CORRUPT, or DSM_LOCK_TIMEOUT if a commit is
 * in progress on its stripe. */
dsm_status dsm_read_set_lookup(dsm_call *call, const dsm_key *key, dsm_observation *out);
/* True if the stripe copy is unchanged since the read and no commit is in progress on it. */
bool dsm_read_set_is_current(const dsm_space *space, const dsm_observation *observation);
/* Revalidates an earlier read. Returns DSM_OK, DSM_ABORTED with the current version in *present, or
 * DSM_LOCK_TIMEOUT if a commit is in progress. */
dsm_status dsm_read_set_revalidate(dsm_call *call, const dsm_key *key, dsm_observation *observation,
                                   uint64_t *present);
/* Waits at most call->wait_ms for a commit on the stripe to finish. Repairs a dead committer's
 * work. */
dsm_status dsm_read_set_wait(dsm_call *call, uint32_t stripe);

#endif
