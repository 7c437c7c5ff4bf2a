/* Read-modify-write changes. The caller inspects the object under the stripe's lock and chooses its
 * new state. These changes are as atomic as all others (write.h).
 */
#ifndef DSM_OBJECT_DECIDE_H
#define DSM_OBJECT_DECIDE_H

#include "../stripe/change.h"

/* An object as it lies, with its value verified. */
typedef struct dsm_present {
  const uint8_t *bytes;
  uint64_t length;
  uint8_t codec;
} dsm_present;

/* The value that the key is to have, or NULL to leave it; `object` is NULL if there is none. Called
 * again if the stripe was repaired meanwhile. */
typedef const dsm_value *dsm_decide(void *context, const dsm_present *object);
dsm_status dsm_put_decided(dsm_call *call, const dsm_key *key, uint32_t replicas,
                           dsm_decide *decide, void *context);

/* Removes the object if `is_over` says so; DSM_NOT_FOUND if not, or if there is none. */
typedef bool dsm_is_over(void *context, const dsm_present *object);
dsm_status dsm_delete_if(dsm_call *call, const dsm_key *key, uint32_t replicas,
                         dsm_is_over *is_over, void *context);

#endif
