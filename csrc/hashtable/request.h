/* The arguments of a call on many keys, and its progress (batch.h). */
#ifndef DSM_HASHTABLE_REQUEST_H
#define DSM_HASHTABLE_REQUEST_H

#include "registry.h"

#define DSM_HT_INLINE_ITEMS 128u

typedef enum dsm_ht_operation {
  DSM_HT_ADD,
  DSM_HT_MINIMUM,
  DSM_HT_MAXIMUM,
  DSM_HT_PUT,
  DSM_HT_CLAIM, /* this one and the later ones take no values */
  DSM_HT_GET,
  DSM_HT_CONTAINS,
  DSM_HT_DELETE,
} dsm_ht_operation;

/* The caller's memory, which must stay valid until the batch ends. */
typedef struct dsm_ht_request {
  dsm_ht_operation operation;
  uint64_t count;
  const uint64_t *keys;   /* integers, or `count` + 1 offsets that delimit the strings */
  const uint8_t *strings; /* NULL for integers */
  const uint64_t *values; /* as bits; NULL if `value` stands for all */
  uint64_t value;         /* for GET, the result of a missing key */
  uint64_t *results;      /* for GET; otherwise NULL */
  uint8_t *flags;         /* for CLAIM and CONTAINS; optional for GET */
  dsm_ht_string once;     /* optional for ADD and CLAIM */
} dsm_ht_request;

typedef struct dsm_ht_item {
  uint64_t hash;
  uint64_t payload; /* the value for an integer that takes one, or else the index in the batch */
} dsm_ht_item;

typedef struct dsm_ht_batch {
  dsm_ht_request request; /* the caller fills it before dsm_ht_batch_begin */
  bool has_changed;       /* whether any part has taken effect */
  uint64_t failed_hash;   /* after DSM_OVERFLOW, for dsm_ht_batch_find_failed */
  dsm_ht *table;
  uint64_t sorted;           /* the keys before this one are in this chunk or an earlier one */
  uint64_t touched, pending; /* the shards of the chunk, and those that it has yet to visit */
  uint64_t checksum;
  dsm_ht_once once;
  dsm_ht_item *items; /* followed by as many hashes */
  uint64_t starts[DSM_HT_SHARDS], ends[DSM_HT_SHARDS];
  dsm_ht_item inline_items[DSM_HT_INLINE_ITEMS * 3 / 2];
} dsm_ht_batch;

DSM_HT_INLINE dsm_ht_string dsm_ht_request_string(const dsm_ht_request *request, uint64_t index) {
  const uint64_t *offsets = request->keys + index;
  return (dsm_ht_string){request->strings + offsets[0], offsets[1] - offsets[0]};
}

DSM_HT_INLINE uint64_t dsm_ht_request_value(const dsm_ht_request *request, uint64_t index) {
  return request->values ? request->values[index] : request->value;
}

#endif
