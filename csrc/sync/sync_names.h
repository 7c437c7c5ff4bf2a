/* The names of synchronization records, and the participants that have each record open.
 *
 *   I  names are looked up in a hash table with 4,096 chains of records
 *   I  a record is reused for the next new name of its kind if its name was released, or if no
 *      process has it open and it holds no state that others need (dsm__sync_keeps). The number of
 *      records thus stays close to the number of names in use
 *   I  a record keeps its kind, lock and share of the heap forever. A late access to a renamed
 *      record, such as reaping a dead process, is therefore harmless
 *   I  a record is noted before it is named. A process that finds the note makes the record
 *      nameless unless it is complete, and rebuilds all chains
 *
 *   operation           blocks         may be killed
 *   dsm_sync_open       registry lock  anywhere; the name exists or does not
 *   dsm_sync_delete     registry lock  anywhere; as above
 *   dsm_sync_close      no             anywhere; a process's death closes its records
 *   dsm_sync_close_all  no             anywhere; it is idempotent
 */
#ifndef DSM_SYNC_SYNC_NAMES_H
#define DSM_SYNC_SYNC_NAMES_H

#include "sync.h"

void dsm_sync_names_init(dsm_space *space);
/* Gives the name back, now: the next who opens it gets another object. Who has it open keeps it. */
dsm_status dsm_sync_delete(dsm_call *call, const dsm_sync *sync);
/* This process has the record open; or no longer, after which it must not touch it. */
void dsm_sync_hold(const dsm_space *space, uint32_t index);
void dsm_sync_close(const dsm_space *space, uint32_t index);
/* What a participant that leaves or is dead had open. */
void dsm_sync_close_all(dsm_call *call, uint32_t participant);

#endif
