/* Adds up the bytes of all objects by region, for statistics.
 *
 * The census takes no lock and changes no object, so it may be killed anywhere. It is no
 * snapshot: it omits objects that are corrupt, or that move while it reads their stripe.
 *
 * It reads every slot of the primary tables. Reading a header costs a cache miss, so beyond
 * DSM_CENSUS_EXACT_OBJECTS small objects of a region, it reads an ever thinner sample of them.
 * Objects with their own pages, and those of the itemized regions, are always read.
 */
#ifndef DSM_OBJECT_CENSUS_H
#define DSM_OBJECT_CENSUS_H

#include "../stripe/table.h"

#define DSM_CENSUS_EXACT_OBJECTS 10000u

/* The caller zeroes both arrays. Sizes cover the header, key and value of all replicas. */
typedef struct dsm_census {
  uint64_t *region_bytes;
  uint64_t *record_bytes; /* of the itemized regions, by the record of a channel or a queue */
  uint32_t regions, records;
  const uint8_t *itemized; /* by region: 1 if its keys start with a record's index */
} dsm_census;

void dsm_census_take(dsm_call *call, dsm_census *census);

#endif
