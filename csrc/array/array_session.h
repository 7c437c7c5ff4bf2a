/* Array sessions: the tiles that each open block holds, and recovery if its process is killed.
 *
 * A session is claimed, locks its tiles in ascending order, and passes through the phases below.
 * The phase is one word, so all tiles of a block change atomically for readers and for recovery.
 *
 *   phase        primary          copies             if the owner is dead
 *   CLAIMED      valid            valid              the tiles are released
 *   READING      valid, frozen    valid              the session is dropped
 *   IMAGING      valid            being updated      the copies are updated
 *   WRITING      being written    valid (the image)  the primary is restored; without image: torn
 *   RESTORING    being restored   valid              as for WRITING
 *   PUBLISHING   valid, new       being updated      the copies are updated
 *   DONE         valid            valid              the tiles are released
 *
 * Backups equal the primary between blocks, so they serve as the undo image, and a block starts
 * without saving anything. Readers have sessions because a count could not be repaired after a
 * reader's death. Locks cover tiles, because a lock per row would slow down large blocks and could
 * take more memory than the rows.
 */
#ifndef DSM_ARRAY_ARRAY_SESSION_H
#define DSM_ARRAY_ARRAY_SESSION_H

#include "array.h"

/* Invariants and blocking.
 *
 * I  the primary and its copies differ only in a session's [low, high), and only by its writes
 * I  writers hold tile locks. Readers hold none, and announce themselves in their session instead.
 *    A writer that has its locks waits for the readers announced earlier, and new readers wait for
 *    the lock. A reader that meets a succession of writers takes the locks until it is announced
 * I  a writer that covers only a part of some tile is *partial*. It unlocks its tiles once it is in
 *    WRITING, and its session then excludes other blocks from its rows until it is FREE. It adds
 *    2 to the tiles' sequence numbers after its last store and before it becomes FREE
 * I  a block waits for the first partial writer that it meets without holding anything
 * I  before storing to copies, a session checks with its tiles held that the array still has the
 *    mapped number and that its primary is trusted. Replacing a copy requires all tiles
 * I  recovery first takes ownership of the session, so a killed recovery is itself recovered
 *
 *   operation              blocks                                  may be killed
 *   dsm_array_write_begin  tiles' locks, then readers; ≤ wait_ms   anywhere
 *   dsm_array_read_begin   tiles' locks; ≤ wait_ms                 anywhere
 *   publish, restore, end  no                                      anywhere
 *
 * A begin that returns DSM_LOCK_TIMEOUT retains its locks, so the caller can check for signals and
 * continue by calling it again. dsm_array_cancel abandons it.
 */

typedef enum dsm_array_phase {
  DSM_ARRAY_FREE,
  DSM_ARRAY_CLAIMED,
  DSM_ARRAY_READING,
  DSM_ARRAY_IMAGING,
  DSM_ARRAY_WRITING,
  DSM_ARRAY_RESTORING,
  DSM_ARRAY_PUBLISHING,
  DSM_ARRAY_DONE,
  DSM_ARRAY_PHASES
} dsm_array_phase;

#define DSM_ARRAY_NO_SESSION UINT32_MAX

/* One open block, in private memory. */
typedef struct dsm_array_block {
  uint32_t session;
  bool accepts_torn;    /* torn tiles are allowed, because the block repairs them */
  bool excludes_only;   /* only excludes others: stays CLAIMED without an image, then cancels */
  uint64_t owner;       /* dsm_array_self at the time of the claim */
  uint64_t first, last; /* tiles */
  uint64_t low, high;   /* bytes */
  uint64_t taken;       /* number of tiles held, starting at `first` */
  uint64_t awaited_sequence; /* sequence number of the tile that a reader last waited for */
  uint32_t writers_seen;     /* how often that number changed */
  uint64_t awaited_state;    /* of the first partial writer that the block waited for, or 0 */
  bool is_queued;            /* that wait is over */
  bool is_announced;         /* a reader has passed the tiles' locks */
} dsm_array_block;

/* A block over the bytes [low, high); an empty range takes no tile. */
dsm_array_block dsm_array_block_make(const dsm_array *array, uint64_t low, uint64_t high);

/* Both return DSM_RETRY if the array has another number, DSM_TORN with the tile and pid in the
 * fault, DSM_STORE_FULL if there is no space for the image, or DSM_LOCK_TIMEOUT with the holder or
 * reader. Every failure except the last releases everything. */
dsm_status dsm_array_write_begin(dsm_call *call, const dsm_array *array, dsm_array_block *block);
dsm_status dsm_array_read_begin(dsm_call *call, const dsm_array *array, dsm_array_block *block);
/* Copies the changes to the backups, clears torn marks and releases the block. *pages is the number
 * of pages copied. DSM_CORRUPT means that the primary was corrupted while the block was open, and
 * nothing was published. */
dsm_status dsm_array_write_publish(dsm_call *call, const dsm_array *array, dsm_array_block *block,
                                   uint64_t *pages);
/* Restores the bytes from the undo image and releases the block. Without an image, marks the tiles
 * as torn and returns DSM_TORN. DSM_CORRUPT has the same meaning as for publishing. */
dsm_status dsm_array_write_restore(dsm_call *call, const dsm_array *array, dsm_array_block *block);
/* Locks those tiles of the block that are free, so that no other block starts on them. It never
 * waits, and can be repeated. dsm_array_cancel ends it. */
dsm_status dsm_array_lock_free_tiles(dsm_call *call, const dsm_array *array,
                                     dsm_array_block *block);
/* Ends a reading block, or a begin that has not succeeded. */
void dsm_array_cancel(const dsm_array *array, dsm_array_block *block);

/* Copies the whole primary to the backups, for an array that is not yet published. */
void dsm_array_replicate(const dsm_array *array);

/* Completes or undoes the session if its owner is dead. Returns DSM_CORRUPT if its words are
 * invalid, or DSM_RETRY if the array now has another number. */
dsm_status dsm_array_replay(dsm_call *call, const dsm_array *array, uint32_t session);
/* Calls dsm_array_replay for all sessions. */
dsm_status dsm_array_replay_all(dsm_call *call, const dsm_array *array);
/* Recovers the directory entries and then the sessions of all arrays, when a participant is
 * retired. */
dsm_status dsm_array_release_dead(dsm_call *call);

/* Returns the session's phase, or DSM_ARRAY_PHASES if its state word is corrupt. */
dsm_array_phase dsm_array_phase_read(const dsm_array *array, uint32_t session, uint64_t *state);
/* The number of sessions that may be in use. */
uint32_t dsm_array_sessions(const dsm_array *array);

#endif
