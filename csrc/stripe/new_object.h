/* New objects: an object's contents, identical for all replicas, before it is allocated.
 *
 * A new object is prepared outside any lock. Once its version is known, it is written into an
 * unreferenced extent. The version word stays 0 until a change publishes the object.
 */
#ifndef DSM_STRIPE_NEW_OBJECT_H
#define DSM_STRIPE_NEW_OBJECT_H

#include "table.h"

typedef struct dsm_new_object {
  uint64_t bytes, shape, binding;
  uint64_t value_offset;
  uint64_t value_hash; /* 0: unknown, or computed later */
  uint32_t key_offset;
  uint32_t budget; /* 0, or the bytes that objects like this one may take in a stripe copy */
  uint8_t flags;
} dsm_new_object;

/* Returns DSM_KEY_TOO_LONG, or DSM_STORE_FULL if the object is too large for any node. */
dsm_status dsm_new_object_make(dsm_call *call, const dsm_key *key, const dsm_value *value,
                               dsm_new_object *out);
/* Writes the object. Stores the value's hash in *new_object if it was unknown. */
void dsm_new_object_write(dsm_new_object *new_object, const dsm_key *key, const dsm_value *value,
                          uint64_t version, dsm_object_shm *object);

/* Describe and perform a verbatim copy of an object. The header, flags and checksum are preserved,
 * so corruption of the source is also detected in the copy. */
dsm_new_object dsm_new_object_of(const dsm_header *header);
void dsm_new_object_copy(const dsm_new_object *new_object, const dsm_object_shm *source,
                         dsm_object_shm *object);

#endif
