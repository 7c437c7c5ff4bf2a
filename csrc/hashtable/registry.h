/* The registry: a shard of strings that maps each `once` to the block of its record (once.h). */
#ifndef DSM_HASHTABLE_REGISTRY_H
#define DSM_HASHTABLE_REGISTRY_H

#include "once.h"

/* A call's record. It is valid while the table has that epoch. */
typedef struct dsm_ht_once {
  uint64_t record, epoch;
} dsm_ht_once;

/* Finds or creates a record. Returns DSM_VERSION_CONFLICT if it has another checksum. */
dsm_status dsm_ht_once_register(dsm_ht *table, dsm_ht_string name, uint64_t checksum,
                                unsigned answer_count, uint32_t wait_ms, dsm_ht_once *out);

#endif
