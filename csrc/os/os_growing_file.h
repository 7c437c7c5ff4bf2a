/* A memory file that any of its users may extend, and that each of them maps in parts.
 *
 * Its `base` is unused. dsm_os_segment_discard frees its pages. Any thread may call these.
 */
#ifndef DSM_OS_OS_GROWING_FILE_H
#define DSM_OS_OS_GROWING_FILE_H

#include "os.h"

/* Describes an open file, whose descriptor the caller still owns. Can fail with DSM_OS. */
dsm_status dsm_os_growing_file_adopt(int descriptor, dsm_os_segment *out);
/* Maps a range, which may be beyond the end. DSM_STORE_FULL means that no addresses are left. */
dsm_status dsm_os_growing_file_map(const dsm_os_segment *file, uint64_t offset, uint64_t bytes,
                                   uint8_t **out);
void dsm_os_growing_file_unmap(uint8_t *start, uint64_t bytes);
/* Extends the file over a range that is mapped at `start`, and backs it with memory. The contents
 * do not change. Returns DSM_STORE_FULL if the memory budget (os_budget.h) does not allow that. */
dsm_status dsm_os_growing_file_back(const dsm_os_segment *file, uint8_t *start, uint64_t offset,
                                    uint64_t bytes);

#endif
