/* A member's durable state: numbered values that survive the kill of its process.
 *
 * Values are appended, each with a checksum, to one half of an area in the control segment. When
 * that half is full, the latest value of each number is copied to the other half. Neither step
 * takes a lock or allocates shared memory, so a member votes while the store is full and blocks no
 * other process when it is stopped.
 *
 * If the latest values fill most of a half, they are spilled: written to objects of the region's
 * hidden region, where lookups still find them. Only spilling takes the locks of the store.
 *
 *   I  one store of `journal_end` (bytes << 1 | half) commits an append or a change of halves
 *   I  numbers at or above `spilled` have no object; the journal's value is newer than the object
 *
 * Only the thread that drives the member may call these functions.
 */
#ifndef DSM_CONSENSUS_JOURNAL_H
#define DSM_CONSENSUS_JOURNAL_H

#include "../replica/consensus_state.h"

typedef struct dsm_journal {
  dsm_space *space;
  const dsm_group *group;
  unsigned replica;
  uint32_t half, end;
  uint32_t spilled;
  uint32_t count;    /* 1 + the greatest number that was written */
  uint32_t capacity; /* of `offsets` */
  uint32_t *offsets; /* by number: 1 + the offset of its latest record, or 0 */
} dsm_journal;

/* Reads and verifies a member's journal. Returns DSM_NO_REPLICAS if it is corrupt, or DSM_OS. The
 * journal must be closed even after a failure. */
dsm_status dsm_journal_open(dsm_journal *self, dsm_space *space, const dsm_group *group,
                            unsigned replica);
void dsm_journal_close(dsm_journal *self);
/* Removes all of a member's values, including spilled ones. Its journal must be closed. */
dsm_status dsm_journal_erase(dsm_space *space, const dsm_group *group, unsigned replica);

/* Saves a value of at most 64 KiB. After a failure the earlier value remains. */
dsm_status dsm_journal_write(dsm_journal *self, uint32_t number, const void *bytes,
                             uint32_t length);
/* DSM_NOT_FOUND if the number has no value; DSM_NO_REPLICAS if the value is lost or too long. */
dsm_status dsm_journal_read(const dsm_journal *self, uint32_t number, void *bytes,
                            uint32_t capacity, uint32_t *length);
/* Marks a value as obsolete. A later read may find any earlier value of that number, or none. */
void dsm_journal_discard(dsm_journal *self, uint32_t number);

#endif
