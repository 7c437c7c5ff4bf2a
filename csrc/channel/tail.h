/* Packs of small messages, and the *tail*, in which a channel fills its newest pack.
 *
 * A pack has the small messages among DSM_PACK_MESSAGES consecutive numbers. The tail is a block of
 * the control segment (sync/sync_block.h), so appending to it changes no stripe. Before the tail
 * starts another pack, messages.c stores its content as one object.
 *
 *   I  the word TAIL names the pack in the block, and is 0 while the block is being cleared
 *   I  the bytes of a committed message do not change until TAIL does. A reader copies them without
 *      a lock, and then checks TAIL again
 *   I  each message has a checksum that covers its number
 *   I  the block is freed only when no process has the channel open, so readers meet no hole
 *
 * Functions with two underscores need the record's lock. All may be killed anywhere.
 */
#ifndef DSM_CHANNEL_TAIL_H
#define DSM_CHANNEL_TAIL_H

#include "../stripe/object.h"
#include "../sync/sync_channel.h"

#define DSM_PACK_MESSAGES 32u
#define DSM_PACK_MESSAGE_BYTES_MAX UINT8_MAX
#define DSM_PACK_BYTES_MAX DSM_SYNC_BLOCK_BYTES
/* A channel packs only once it retains this many messages, which outweigh the tail's block. */
#define DSM_PACK_RETAINED_MIN (16 * DSM_PACK_MESSAGES)

/* The start of a pack. The messages follow in order. */
typedef struct dsm_pack_head_shm {
  uint8_t lengths[DSM_PACK_MESSAGES];
  uint8_t codecs[DSM_PACK_MESSAGES]; /* 0: the message is not in the pack */
  uint32_t checks[DSM_PACK_MESSAGES];
} dsm_pack_head_shm;
_Static_assert(sizeof(dsm_pack_head_shm) == 192, "three cache lines");

/* The number of the pack that may hold this message. Pack 0 is never used. */
static inline uint64_t dsm_pack_of(uint64_t number) {
  return number / DSM_PACK_MESSAGES;
}

/* Finds a message in a private copy of its pack. Returns its codec, or 0 if it is absent or
 * corrupt. */
uint8_t dsm_pack_find(const uint8_t *pack, uint64_t length, uint64_t number, dsm_part *out);

/* Copies the pack to DSM_PACK_BYTES_MAX bytes at `out`, if the tail has it. Returns its length, or
 * 0. Only the messages that were committed before the call are valid. */
uint64_t dsm_tail_copy(const dsm_space *space, const dsm_sync *sync, uint64_t pack, uint8_t *out);

/* The pack that the tail has, or 0. */
uint64_t dsm__tail_pack(const dsm_space *space, const dsm_sync *sync);
/* Replaces the tail's pack by an empty one, or by none if `pack` is 0. Returns false if the channel
 * has no block and cannot get one. */
bool dsm__tail_start(dsm_call *call, const dsm_sync *sync, uint64_t pack);
/* Adds a small message to the tail, which has its pack. Returns false if it does not fit. */
bool dsm__tail_append(const dsm_space *space, const dsm_sync *sync, uint64_t number,
                      const dsm_value *value);
/* Removes an uncommitted message, if the tail has it. */
void dsm__tail_discard(const dsm_space *space, const dsm_sync *sync, uint64_t number);
/* Frees the block of a channel that no process has open. */
void dsm__tail_free(dsm_call *call, const dsm_sync *sync);

#endif
