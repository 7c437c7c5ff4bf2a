/* The objects that hold a channel's messages, and the count of their bytes.
 *
 * A message is an object of its own, or a part of a pack (tail.h). A pack is one object, or is
 * still in the tail. A burst of small messages thus needs few writes, reads and headers.
 *
 *   I  a message is stored in at most one of the two forms
 *   I  a pack is deleted when the last of its messages is dropped
 *   I  BYTES is an estimate. A kill or a lost object can make it wrong. NEWER counts only the
 *      messages after MARK, and replaces BYTES once all others are dropped, so no error lasts
 *
 * The caller holds the record's lock. Every function may be killed anywhere.
 */
#ifndef DSM_CHANNEL_MESSAGES_H
#define DSM_CHANNEL_MESSAGES_H

#include "tail.h"

#define DSM_PACK_FLAG (1ull << 63)     /* in a key, added to the number of a pack */
#define DSM_CHANNEL_OVERHEAD_BYTES 64u /* counted for an object's header, key and slot */

/* The bytes of an object's key, whose kind is DSM_KEY_BYTES. */
typedef struct dsm_channel_key {
  uint64_t record, number;
} dsm_channel_key;

static inline dsm_status dsm__channel_read(dsm_call *call, const dsm_sync *sync, unsigned word,
                                           uint64_t *value) {
  return dsm_sync_read(call, sync, &sync->record->words[word], "the channel's state is corrupt",
                       value);
}

/* The estimated bytes of one replica of all messages. It needs no lock, and is 0 if corrupt. */
static inline uint64_t dsm__channel_bytes(const dsm_space *space, const dsm_sync_shm *record) {
  return dsm_sync_channel_far(space, record, DSM_SYNC_CHANNEL_BYTES);
}

/* Stores a message whose number is not in use. */
dsm_status dsm__message_store(dsm_call *call, const dsm_sync *sync, uint64_t number,
                              const dsm_value *value, bool may_pack);
/* Deletes the oldest message. `last` is the number of the newest. */
dsm_status dsm__message_drop(dsm_call *call, const dsm_sync *sync, uint64_t number, uint64_t last);
/* Deletes a message that may have been stored, but was not committed. */
dsm_status dsm__message_discard(dsm_call *call, const dsm_sync *sync, uint64_t number);

#endif
