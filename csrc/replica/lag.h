/* Measures how far a replica lags, for status reports and error messages. Takes no lock. */
#ifndef DSM_REPLICA_LAG_H
#define DSM_REPLICA_LAG_H

#include "group.h"

typedef struct dsm_lag {
  uint64_t records; /* records in the logs that the replica has not applied */
  uint64_t age_ns;  /* age of the oldest such record; 0 if there is none */
  bool lost;        /* the replica has lost its log position and needs resynchronization */
} dsm_lag;

void dsm_group_lag(dsm_call *call, const dsm_group *group, unsigned replica, dsm_lag *out);

#endif
