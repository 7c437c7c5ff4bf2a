/* Measures how far a seat's replica lags, for status reports and error messages. Takes no lock. */
#ifndef DSM_REPLICA_LAG_H
#define DSM_REPLICA_LAG_H

#include "group.h"

typedef struct dsm_lag {
  uint64_t records; /* that are in the logs and not in the copy */
  uint64_t age_ns;  /* since the first of them was written; 0: there is none */
  bool lost;        /* it has lost its place, and is to be made up */
} dsm_lag;

void dsm_group_lag(dsm_call *call, const dsm_group *group, unsigned replica, dsm_lag *out);

#endif
