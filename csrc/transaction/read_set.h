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

typedef struct dsm_sight {
  dsm_read read;
  uint64_t version; /* 0: absent */
} dsm_sight;

/* Looks at the key: DSM_OK, DSM_NOT_FOUND, DSM_CORRUPT; DSM_LOCK_TIMEOUT: a commit is passing. */
dsm_status dsm_read_set_lookup(dsm_call *call, const dsm_key *key, dsm_sight *out);
/* Whether nothing of that copy of the stripe has changed since, nor is being committed. */
bool dsm_read_set_stands(const dsm_space *space, const dsm_sight *sight);
/* Looks at one earlier read again. DSM_OK, DSM_ABORTED (*present: the version now),
 * DSM_LOCK_TIMEOUT: a commit is passing. */
dsm_status dsm_read_set_again(dsm_call *call, const dsm_key *key, dsm_sight *sight,
                              uint64_t *present);
/* Waits until no commit is passing the stripe, at most call->wait_ms; repairs a dead one's. */
dsm_status dsm_read_set_wait(dsm_call *call, uint32_t stripe);

#endif
