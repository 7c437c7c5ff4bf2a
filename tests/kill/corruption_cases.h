/* Fixed corruption cases. They run before the seeded mutations, each on a fresh idle image. */
#ifndef DSM_TESTS_KILL_CORRUPTION_CASES_H
#define DSM_TESTS_KILL_CORRUPTION_CASES_H

#include "corruption.h"

typedef struct corruption_case {
  const char *name;
  /* Returns NULL, or a description of the failure. */
  const char *(*run)(corruption_world *world, dsm_call *call);
} corruption_case;

extern const corruption_case corruption_cases[];
extern const unsigned corruption_case_count;

#endif
