/* The parts of a segment that can be read without allocating memory. Any thread may call this. */
#ifndef DSM_OS_OS_HOLES_H
#define DSM_OS_OS_HOLES_H

#include "os.h"

/* Finds the first range at or after `offset` that is not a hole. Returns false if there is none, or
 * if the kernel does not report holes. */
bool dsm_os_segment_next_data(const dsm_os_segment *segment, uint64_t offset, uint64_t *start,
                              uint64_t *end);

#endif
