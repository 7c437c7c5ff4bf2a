/* Fits the mappings of a new cluster into the process's address space limit (RLIMIT_AS).
 *
 * Every process maps all segments at their reserved size. Under a limit, a cluster gets the largest
 * tables and segments that leave half of the free address space to the program. A segment size that
 * the caller has chosen is never reduced.
 */
#ifndef DSM_NODE_FITTING_H
#define DSM_NODE_FITTING_H

#include "../mem/space.h"

/* Reduces `tables`, `worker_max` and, unless `fixed`, the segment size. If even the smallest
 * cluster does not fit, fails with DSM_OS and the required bytes in the fault's `left`. */
dsm_status dsm_config_fit(dsm_call *call, dsm_config_shm *config, bool fixed);

#endif
