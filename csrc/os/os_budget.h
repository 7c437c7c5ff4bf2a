/* The memory budget of this process: what the machine and its control groups still allow.
 *
 * The kernel kills a process at a *hard limit* (memory.max). At a *high limit* (memory.high) it
 * swaps, or stalls the group if it cannot. A *margin* below each is left to the program.
 *
 * Every result is a hint, because other processes allocate meanwhile. Any thread may call.
 */
#ifndef DSM_OS_OS_BUDGET_H
#define DSM_OS_OS_BUDGET_H

#include <stdbool.h>
#include <stdint.h>

#define DSM_MARGIN_BYTES_MAX ((uint64_t)64 << 20)

/* Each field is the minimum over all limits in bytes, or UINT64_MAX if no limit applies. */
typedef struct dsm_os_budget {
  uint64_t machine;    /* the machine's memory */
  uint64_t limit;      /* the hard limit */
  uint64_t high;       /* the high limit */
  uint64_t ceiling;    /* the hard limit, or a high limit with no swap left */
  uint64_t free;       /* unused or reclaimable, in the machine and below the hard limit */
  uint64_t available;  /* `free` without the margin */
  uint64_t shared;     /* the shared memory that is charged to a group with a limit */
  uint64_t capacity;   /* the most shared memory that the hard limit allows */
  uint64_t high_free;  /* unused or reclaimable below the high limit, with the usable swap */
  uint64_t below_high; /* can be allocated before the margin of the high limit is reached */
  uint64_t shm_free;   /* in the segments' file system */
  uint64_t excess;     /* the most by which the margin of a high limit is overdrawn, or 0 */
} dsm_os_budget;

#define DSM_OS_BUDGET_UNLIMITED                                                                    \
  ((dsm_os_budget){UINT64_MAX, UINT64_MAX, UINT64_MAX, UINT64_MAX, UINT64_MAX, UINT64_MAX,         \
                   UINT64_MAX, UINT64_MAX, UINT64_MAX, UINT64_MAX, UINT64_MAX, 0})

dsm_os_budget dsm_os_budget_read(void);
/* Sets whether the calling thread may allocate half of the margin of a hard limit. */
void dsm_os_budget_lend_margin(bool is_lent);

#endif
