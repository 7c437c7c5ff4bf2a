/* The steps of a session's phases, used by both the session's owner and recovery.
 *
 * Internal to array_*.c. Each step depends only on shared words and is idempotent. The owner, a
 * recovering process and the process that recovers that one therefore run the same code.
 */
#ifndef DSM_ARRAY_ARRAY_PHASE_H
#define DSM_ARRAY_ARRAY_PHASE_H

#include "array_session.h"

/* Moves a FREE or corrupt session to CLAIMED with a new serial. Only its owner may call this. */
void dsm_array_phase_next(const dsm_array *array, uint32_t session);
/* Changes the phase and keeps the serial. It is a full fence. */
void dsm_array_phase_set(const dsm_array *array, uint32_t session, dsm_array_phase phase);
/* Wakes the blocks that wait for this session. Only its owner calls this, after a new phase. */
void dsm_array_session_wake(const dsm_array *array, uint32_t session);

/* True if the bytes [low, high) cover only a part of some tile. */
bool dsm_array_is_partial(const dsm_array *array, uint64_t low, uint64_t high);

/* A session as another thread has read it. It is current for as long as `state` is. */
typedef struct dsm_array_claim {
  uint64_t state, low, high;
  dsm_array_phase phase;
} dsm_array_claim;

/* True if the session is a reader or a partial writer of any byte in [low, high). A partial block
 * with a corrupt phase counts as a writer. */
bool dsm_array_claims(const dsm_array *array, uint32_t session, uint64_t low, uint64_t high,
                      dsm_array_claim *out);

/* Advances the tile's sequence number to the next odd (held) or even value. If it is corrupt,
 * returns false and leaves it unchanged. */
bool dsm_array_sequence_advance(const dsm_array *array, uint64_t tile, bool held);

/* The greatest valid sequence number of all tiles. */
uint64_t dsm_array_sequence_max(const dsm_array *array);
/* Returns DSM_TORN, with the tile and the pid in the fault, if a tile in the range is torn. */
dsm_status dsm_array_check_torn(dsm_call *call, const dsm_array *array, uint64_t first,
                                uint64_t last);

/* Updates the block's undo image if needed, then enters WRITING. Can fail with DSM_STORE_FULL. */
dsm_status dsm_array_image(dsm_call *call, const dsm_array *array, const dsm_array_block *block);
/* Copies [low, high) from the primary to all backups, or only to the undo image. Returns the number
 * of pages copied. Copies nothing from an untrusted primary. */
uint64_t dsm_array_copy_out(const dsm_array *array, uint64_t low, uint64_t high);
/* Like dsm_array_copy_out, for publishing a session's block. Each copy is marked during its
 * update. */
uint64_t dsm_array_publish_out(const dsm_array *array, uint32_t session);
/* True if the session was publishing to that copy. Also returns its byte range. */
bool dsm_array_marked(const dsm_array *array, uint32_t copy, uint32_t session, uint64_t *low,
                      uint64_t *high);
/* Copies the undo image to the primary. False if there is no image. */
bool dsm_array_copy_back(const dsm_array *array, uint64_t low, uint64_t high);
/* Unlocks a tile without changing its sequence number. */
void dsm_array_unlock(const dsm_array *array, uint64_t tile);
/* Frees the tiles that the session holds, then the session. */
void dsm_array_release(const dsm_array *array, uint32_t session, uint64_t first, uint64_t last);

#endif
