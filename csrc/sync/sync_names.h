/* The names of synchronization records, and the participants that have each record open.
 *
 *   I  names are looked up in a hash table with 4,096 chains of records
 *   I  a record stores a name beyond DSM_SYNC_NAME_BYTES as its start and a keyed 128-bit hash
 *   I  a record is *spare* if no process has it open, and it was deleted or holds no state that
 *      others need (dsm__sync_keeps). A spare record is reused for a new name of any kind. The
 *      number of records thus stays close to the number of names in use
 *   I  the heap pages and queue blocks of a deleted record are freed when its last opener closes it
 *      or is retired. Those of other spare records are freed when the heap or memory is exhausted
 *   I  a record changes its identity only under its own lock, which stays in place forever. A
 *      process that has only borrowed it (dsm_sync_at) writes nothing without dsm_sync_take
 *   I  a record is noted before it changes. A process that finds the note frees the record unless
 *      it is complete, and rebuilds all chains
 *
 *   operation           blocks         may be killed
 *   dsm_sync_open       registry lock  anywhere; the name exists or does not
 *   dsm_sync_delete     registry lock  anywhere; as above
 *   dsm_sync_release_*  registry lock  anywhere; the next holder of the lock completes it
 *   dsm_sync_close      no             anywhere; a process's death closes its records
 *   dsm_sync_close_all  no             anywhere; it is idempotent
 */
#ifndef DSM_SYNC_SYNC_NAMES_H
#define DSM_SYNC_SYNC_NAMES_H

#include "sync.h"

#define DSM_SYNC_LONG_NAME_BYTES 255u

void dsm_sync_names_init(dsm_space *space);
/* Releases the name immediately, so the next open creates a new object. Processes that have the old
 * object open can still use it. */
dsm_status dsm_sync_delete(dsm_call *call, const dsm_sync *sync);
/* Whether the record has lost its name. Participants may still have it open. */
bool dsm_sync_is_deleted(const dsm_space *space, uint32_t index);
/* Whether the record is a channel that no participant has open, and that has lost its name or has
 * outlived its ttl. */
bool dsm_sync_channel_abandoned(const dsm_space *space, uint32_t index);
bool dsm_sync_channel_expired(const dsm_space *space, uint32_t index);
/* Releases the name of a channel if it has expired and the registry lock is available. */
void dsm_sync_expire(dsm_call *call, uint32_t index);
/* Mark the record as open or closed in this process. A closed record must not be accessed. */
void dsm_sync_hold(const dsm_space *space, uint32_t index);
void dsm_sync_close(const dsm_space *space, uint32_t index);
/* Closes all records of a participant that is leaving or dead. */
void dsm_sync_close_all(dsm_call *call, uint32_t participant);
/* Frees the memory of one record or of all, if it is deleted and no process has it open. If a lock
 * is busy, a later call or allocation frees it. */
void dsm_sync_release_deleted(dsm_call *call, uint32_t index);
void dsm_sync_release_all_deleted(dsm_call *call);
/* Opens a record that a forked child has inherited. If the record has been reused since, this opens
 * `name` with the same settings instead and updates *sync. */
dsm_status dsm_sync_reopen(dsm_call *call, const char *name, uint32_t name_bytes, dsm_sync *sync);

#endif
