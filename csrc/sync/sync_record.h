/* Synchronization records without their names. Internal to csrc/sync. */
#ifndef DSM_SYNC_SYNC_RECORD_H
#define DSM_SYNC_SYNC_RECORD_H

#include "sync.h"

#define DSM__SYNC_NAMELESS (1ull << 20) /* a link: this flag | next record + 1 */

uint64_t dsm__sync_record_check(const dsm_sync_shm *record, uint32_t index);
bool dsm__sync_record_is_valid(const dsm_space *space, uint32_t index);
/* Fills in the handle: the record's address and the settings that bound every access. */
void dsm__sync_point(const dsm_space *space, uint32_t index, dsm_sync *out);
/* Whether any participant has it open. */
bool dsm__sync_is_open(const dsm_space *space, uint32_t index);
/* Whether it has no name and no participant has it open. */
bool dsm__sync_is_abandoned(const dsm_space *space, uint32_t index);
/* Whether it is abandoned, and no messages of a channel remain to be deleted. */
bool dsm__sync_is_unused(const dsm_space *space, uint32_t index);
/* True if the record holds state that others will need, even though no process has it open. */
bool dsm__sync_keeps(const dsm_space *space, const dsm_sync *sync);
/* Back a record, and its part of the heap, with memory. */
dsm_status dsm__sync_populate_record(dsm_call *call, uint32_t index);
dsm_status dsm__sync_populate(dsm_call *call, uint64_t offset, uint64_t bytes);

#endif
