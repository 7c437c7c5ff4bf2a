/* The findings of a check of stripes or arrays, and how they are reported. */
#ifndef DSM_MEM_CHECK_REPORT_H
#define DSM_MEM_CHECK_REPORT_H

#include "space.h"

typedef struct dsm_check_report {
  uint64_t stripes, objects, value_bytes; /* seen at primaries */
  uint64_t problems;                      /* found, repaired ones included */
  uint64_t repaired;
  uint64_t broken; /* arenas left damaged: the coordinator replaces what is beyond repair */
} dsm_check_report;

/* Called once per problem, and with `repaired` set per repair, without any lock held being
 * released; must not call back into the store. */
typedef void dsm_check_callback(void *context, const dsm_fault *problem);

#endif
