/* Planned damage, run before the seeded mutations; each on a freshly laid calm image. */
#ifndef DSM_TESTS_KILL_CORRUPTION_CASES_H
#define DSM_TESTS_KILL_CORRUPTION_CASES_H

#include "corruption.h"

typedef struct corruption_case {
  const char *name;
  const char *(*run)(corruption_world *world, dsm_call *call); /* NULL, or what is wrong */
} corruption_case;

extern const corruption_case corruption_cases[];
extern const unsigned corruption_case_count;

#endif
