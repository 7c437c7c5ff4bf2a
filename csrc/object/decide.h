/* Read-modify-write changes. The caller inspects the object under the stripe's lock and chooses its
 * new state. These changes are as atomic as all others (write.h).
 */
#ifndef DSM_OBJECT_DECIDE_H
#define DSM_OBJECT_DECIDE_H

#include "../stripe/change.h"

/* A stored object, in place, whose value has been verified. */
typedef struct dsm_present {
  const uint8_t *bytes;
  uint64_t length;
  uint8_t codec;
} dsm_present;

/* Returns the key's new value, or NULL to leave it unchanged. `object` is NULL if the key is
 * absent. The function is called again if the stripe was repaired meanwhile. */
typedef const dsm_value *dsm_decide(void *context, const dsm_present *object);
dsm_status dsm_put_decided(dsm_call *call, const dsm_key *key, uint32_t replicas,
                           dsm_decide *decide, void *context);

/* Deletes the object if `is_over` returns true. Otherwise, or if absent, returns DSM_NOT_FOUND. */
typedef bool dsm_is_over(void *context, const dsm_present *object);
dsm_status dsm_delete_if(dsm_call *call, const dsm_key *key, uint32_t replicas,
                         dsm_is_over *is_over, void *context);

#endif
