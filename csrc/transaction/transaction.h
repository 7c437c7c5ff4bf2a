/* Transactions: atomic reads and writes of many keys across stripes.
 *
 * The caller reads without locks, records the versions that it saw (0 for absent), and buffers its
 * writes. The commit then runs these steps:
 *
 *   1 claim a decision record
 *   2 lock all stripes in ascending order
 *   3 validate the versions that were read
 *   4 allocate an extent for every copy of every new object
 *   5 write the objects
 *   6 list the stores, arm every stripe, decide (the commit point), apply
 *   7 free the old extents
 *   8 release the stripes and the record
 *
 * Steps 1 to 5 may fail, and have no visible effect. A kill before the decision changes nothing.
 * After the decision all changes take effect, in whatever order the stripes are repaired. All locks
 * are held at step 3, which is the serialization point. Transactions are strictly serializable with
 * each other and with single puts, deletes and additions. A reader outside a transaction may see
 * one key of a commit before another.
 *
 * A read-only transaction claims no record, and runs only steps 2, 3 and 8.
 *
 * The words are in the record's log, because a few keys would fill a stripe's intent. Replaying a
 * log of puts would need memory after the decision (I-9). With two-phase locking, a stopped reader
 * would block writers (I-5).
 */
#ifndef DSM_TRANSACTION_TRANSACTION_H
#define DSM_TRANSACTION_TRANSACTION_H

#include "../mem/decision.h"
#include "../object/write.h"
#include "../stripe/new_object.h"
#include "../stripe/prefetch.h"
#include "commit_slot.h"

typedef enum dsm_access_kind {
  DSM_ACCESS_READ,
  DSM_ACCESS_PUT,
  DSM_ACCESS_DELETE, /* the key may be absent */
} dsm_access_kind;

/* State shared by the accesses to one stripe. It is stored in the first of them. */
typedef struct dsm_access_group {
  dsm_route route;
  uint32_t members;
  bool writes, deletes;
  uint64_t gen; /* the stripe's new generation, and the version of the written objects */
  dsm_decision_part part;
} dsm_access_group;

/* One key of a transaction. Each key has exactly one access. The caller fills in the first part. */
typedef struct dsm_access {
  dsm_key key;
  dsm_value value; /* of a put */
  dsm_access_kind kind;
  uint32_t replicas; /* requested replicas, limited by the route */
  uint64_t expected; /* version read; 0: absent; DSM_ANY_VERSION: not read */
  uint64_t version;  /* out: version of the put or delete; on DSM_ABORTED, the version found */

  uint32_t stripe, first_pending;
  dsm_ahead ahead;
  dsm_new_object new_object;
  dsm_found found[DSM_REPLICAS_MAX];
  uint64_t offset[DSM_REPLICAS_MAX]; /* of the new object */
  dsm_access_group group;
} dsm_access;

/* Commits the transaction, and sorts `accesses` in place. Waits at most call->wait_ms per lock.
 * Nothing is changed on DSM_ABORTED, DSM_LOCK_TIMEOUT, DSM_STORE_FULL, DSM_TOO_MANY,
 * DSM_KEY_TOO_LONG or DSM_CORRUPT. If one access caused the failure, *culprit points to it. On
 * DSM_ABORTED, its `version` is the version that was found. */
dsm_status dsm_transaction_commit(dsm_call *call, dsm_access **accesses, uint32_t count,
                                  dsm_access **culprit);

#endif
