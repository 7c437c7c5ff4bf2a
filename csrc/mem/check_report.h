/* The findings of a check of stripes or arrays, and how they are reported. */
#ifndef DSM_MEM_CHECK_REPORT_H
#define DSM_MEM_CHECK_REPORT_H

#include "space.h"

typedef struct dsm_check_report {
  uint64_t stripes, objects, value_bytes; /* counted at the primaries */
  uint64_t problems;                      /* all problems found, including repaired ones */
  uint64_t repaired;
  uint64_t broken; /* arenas that are still corrupt; the coordinator replaces them */
} dsm_check_report;

/* Called once per problem, and once per repair with `repaired` set. The check may be holding locks,
 * so the callback must not call back into the store. */
typedef void dsm_check_callback(void *context, const dsm_fault *problem);

#endif
