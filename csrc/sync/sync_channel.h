/* The record of a broadcast channel, and its lifetime. channel/channel.h stores the messages.
 *
 *   I  DROPPED <= LAST <= STARTED <= LAST + 1. Only messages above DROPPED and up to STARTED may be
 *      stored, and those up to LAST are committed
 *   I  a record that may have stored messages is not reused, even after it has lost its name
 *   I  a participant stores the time before it closes the record, and so does the process that
 *      retires a dead one. A channel expires once no participant has had it open for its ttl
 */
#ifndef DSM_SYNC_SYNC_CHANNEL_H
#define DSM_SYNC_SYNC_CHANNEL_H

#include "sync.h"

#define DSM_SYNC_CHANNEL (DSM_SYNC_REPLICA + 1u) /* the last dsm_sync_kind */
#define DSM_SYNC_CHANNEL_HISTORY_DEFAULT 1024u

#define DSM_SYNC_CHANNEL_FIRST_TTL 1u /* settings. The first is the history (sync_limit.h) */
#define DSM_SYNC_CHANNEL_REGION 2u
#define DSM_SYNC_CHANNEL_REPLICAS 3u

#define DSM_SYNC_CHANNEL_LAST 0u /* words */
#define DSM_SYNC_CHANNEL_DROPPED 1u
#define DSM_SYNC_CHANNEL_STARTED 2u
#define DSM_SYNC_CHANNEL_TTL 3u    /* in ms; 0: the channel does not expire */
#define DSM_SYNC_CHANNEL_CLOSED 4u /* when a participant last closed it, in ms since boot */
#define DSM_SYNC_CHANNEL_WORDS 5u

void dsm__sync_channel_init(const dsm_space *space, const dsm_sync *sync);
void dsm__sync_channel_note_closing(const dsm_space *space, dsm_sync_shm *record);
/* Whether the channel differs from a new one with the default settings. */
bool dsm__sync_channel_keeps(const dsm_space *space, dsm_sync_shm *record);
/* These two return false for a record of another kind. The ttl counts from the latest close. */
bool dsm__sync_channel_has_messages(const dsm_space *space, uint32_t index);
bool dsm__sync_channel_ttl_passed(const dsm_space *space, uint32_t index);

#endif
