/* The record of a broadcast channel, and its lifetime. channel/channel.h stores the messages.
 *
 *   I  DROPPED <= LAST <= STARTED <= LAST + 1. Only messages above DROPPED and up to STARTED may be
 *      stored, and those up to LAST are committed
 *   I  a record that may have stored messages or a block is not reused, even without its name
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
#define DSM_SYNC_CHANNEL_FIRST_MAX_BYTES 4u

#define DSM_SYNC_CHANNEL_LAST 0u /* words */
#define DSM_SYNC_CHANNEL_DROPPED 1u
#define DSM_SYNC_CHANNEL_STARTED 2u
#define DSM_SYNC_CHANNEL_TTL 3u       /* in ms; 0: the channel does not expire */
#define DSM_SYNC_CHANNEL_CLOSED 4u    /* when a participant last closed it, in ms since boot */
#define DSM_SYNC_CHANNEL_MAX_BYTES 5u /* of one replica of the messages, or a value below */
#define DSM_SYNC_CHANNEL_WORDS 6u

#define DSM_SYNC_CHANNEL_SHARED 0u /* the channel has no bound of its own */
/* Each message is an object of its own, and only the history or the caller drops it. */
#define DSM_SYNC_CHANNEL_UNMANAGED DSM_SEAL_VALUE_MASK

#define DSM_SYNC_CHANNEL_BYTES 0u /* far words. Three are estimates (channel/messages.h) */
#define DSM_SYNC_CHANNEL_NEWER 1u
#define DSM_SYNC_CHANNEL_MARK 2u
#define DSM_SYNC_CHANNEL_TAIL 3u  /* the pack in the tail, or 0 (channel/tail.h) */
#define DSM_SYNC_CHANNEL_BLOCK 4u /* the tail's block, or 0 */
#define DSM_SYNC_CHANNEL_NOTE 5u  /* the block that a writer has last tried to take */
#define DSM_SYNC_CHANNEL_FAR_WORDS 6u

/* A corrupt far word reads as 0. That costs at most the tail, which readers then report as lost. */
static inline uint64_t dsm_sync_channel_far(const dsm_space *space, const dsm_sync_shm *record,
                                            unsigned word) {
  bool ok;
  return dsm_sync_get(space, &record->far_words[word], &ok);
}

static inline void dsm_sync_channel_far_set(const dsm_space *space, dsm_sync_shm *record,
                                            unsigned word, uint64_t value) {
  dsm_sync_set(space, &record->far_words[word], value);
}

void dsm__sync_channel_init(const dsm_space *space, const dsm_sync *sync);
void dsm__sync_channel_note_closing(const dsm_space *space, dsm_sync_shm *record);
/* Whether the channel differs from a new one with the default settings. */
bool dsm__sync_channel_keeps(const dsm_space *space, dsm_sync_shm *record);
/* These two return false for a record of another kind. The ttl counts from the latest close. */
bool dsm__sync_channel_has_messages(const dsm_space *space, uint32_t index);
bool dsm__sync_channel_ttl_passed(const dsm_space *space, uint32_t index);

#endif
