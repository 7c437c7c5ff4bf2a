/* Broadcast channels. A record (sync/sync_channel.h) has the numbers of the messages, which are in
 * objects of the store (messages.h). A channel retains its history, within its bound in bytes or
 * the quota that channels without one share (quota.h).
 *
 *   I  writers hold the record's lock, and then take the locks of stripes one at a time
 *   I  a put stores the message and commits by storing LAST. The next put deletes a message that
 *      was not committed, so a kill leaves no gap
 *   I  a message is deleted before DROPPED passes it, so a kill leaks none
 *   I  readers take no lock and store nothing. A committed message that is absent was dropped
 *
 *   operation            blocks                     may be killed
 *   dsm_channel_put      record's lock, stripes     anywhere; the message is committed or absent
 *   reading              no                         anywhere
 *   dsm_channel_trim     record's lock, stripes     anywhere; it is idempotent
 *   dsm_channel_remove   record's lock, one stripe  anywhere; the message may be gone
 *   dsm_channels_sweep   as dsm_channel_trim        anywhere; a later sweep continues
 *
 * Readers sleep on the record's word 0.
 */
#ifndef DSM_CHANNEL_CHANNEL_H
#define DSM_CHANNEL_CHANNEL_H

#include "messages.h"

#define DSM_CHANNEL_SWEEP_MS 500u        /* between the steps of a periodic sweep */
#define DSM_CHANNEL_SWEEP_RECORDS 16384u /* checked per step */

/* The messages that readers can get. There are none if `oldest` exceeds `last`. */
typedef struct dsm_channel_span {
  uint64_t oldest, last;
} dsm_channel_span;

/* Appends a message, wakes the readers and sets *number. A failed put has no effect. */
dsm_status dsm_channel_put(dsm_call *call, const dsm_sync *sync, const dsm_value *value,
                           uint64_t *number);
dsm_status dsm_channel_read_span(dsm_call *call, const dsm_sync *sync, dsm_channel_span *out);
/* Deletes the messages up to `number`, and then all but the newest while they exceed `bytes`.
 * Returns DSM_RETRY after a batch, so that writers get a turn. */
dsm_status dsm_channel_trim(dsm_call *call, const dsm_sync *sync, uint64_t number, uint64_t bytes);
/* Deletes the oldest message if it has that number. Of several callers, all but one get
 * DSM_NOT_FOUND. */
dsm_status dsm_channel_remove(dsm_call *call, const dsm_sync *sync, uint64_t number);
/* Read and replace the ttl in ms. */
dsm_status dsm_channel_ttl(dsm_call *call, const dsm_sync *sync, uint64_t *ttl_ms);
void dsm_channel_ttl_set(const dsm_space *space, const dsm_sync *sync, uint64_t ttl_ms);
/* Read and replace the bound in bytes. A lower one applies from the next put or trim on. */
dsm_status dsm_channel_bound(dsm_call *call, const dsm_sync *sync, uint64_t *bytes);
void dsm_channel_bound_set(const dsm_space *space, const dsm_sync *sync, uint64_t bytes);

/* Checks up to `records` records from *cursor on, and frees the channels that have expired or that
 * were deleted and closed. It skips busy ones. Returns true if it stopped early because it had
 * deleted `batches` batches of messages. */
bool dsm_channels_sweep(dsm_space *space, uint32_t *cursor, uint32_t records, uint32_t batches);

#endif
