/* Which record has which name, and who has it open.
 *
 *   I  a name is found in a chain of records, one chain for each of 4,096 hashes.
 *   I  a record whose name was given back, or that nobody has open and that holds nothing that
 *      others will look for (dsm__sync_keeps), gets the next new name of its kind. So there are
 *      about as many records as names in use.
 *   I  its kind, its lock and its share of the heap stay with a record for ever: who comes late to
 *      a record with another name by now (reaping the dead) does no harm there.
 *   I  the record that is being named is noted first. Whoever finds the note makes the record a
 *      nameless one, unless it is whole, and all chains anew.
 *
 * operation           blocks         may be killed
 * dsm_sync_open       registry lock  anywhere; the name is there or not
 * dsm_sync_delete     registry lock  anywhere; as above
 * dsm_sync_close      no             anywhere; the death of who has it open closes it
 * dsm_sync_close_all  no             anywhere; doing it again is harmless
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
