/* Chooses the winner among versions of one object, identically on every replica.
 *
 * Versions are totally ordered by timestamp, then node, then the checksum of the value. How a
 * version reached a replica has no influence. Last-write-wins takes the greatest version, and
 * first-write-wins the least. A custom resolver receives the distinct versions in ascending order,
 * so replicas with the same versions pass it the same input. Its result must depend only on its
 * arguments.
 *
 * The functions are pure, apart from any effects of the caller's resolver.
 */
#ifndef DSM_TESTING_CONFLICT_H
#define DSM_TESTING_CONFLICT_H

#include <stddef.h>
#include <stdint.h>

#include "../base/status.h"

typedef struct dsm_conflict_version {
  uint64_t stamp; /* a hybrid clock timestamp */
  uint64_t checksum;
  uint64_t handle; /* for the caller's use; never compared or read */
  uint32_t node;
} dsm_conflict_version;

typedef enum dsm_conflict_policy {
  DSM_CONFLICT_LAST_WRITE_WINS,
  DSM_CONFLICT_FIRST_WRITE_WINS,
  DSM_CONFLICT_CUSTOM,
} dsm_conflict_policy;

/* Returns the index of the winner among `count` distinct versions in ascending order. */
typedef size_t dsm_conflict_resolver(const dsm_conflict_version *versions, size_t count,
                                     void *context);

/* Returns a negative, zero or positive number if `left` is before, equal to or after `right`. */
int dsm_conflict_compare(const dsm_conflict_version *left, const dsm_conflict_version *right);

/* Sorts the versions, drops repeated ones and returns how many are left. */
size_t dsm_conflict_order(dsm_conflict_version *versions, size_t count);

/* Orders the versions as above and selects the winner. `resolver` and `context` are used only for
 * DSM_CONFLICT_CUSTOM. Returns DSM_USAGE if there are no versions or the resolver selects none. */
dsm_status dsm_conflict_resolve(dsm_conflict_policy policy, dsm_conflict_version *versions,
                                size_t count, dsm_conflict_resolver *resolver, void *context,
                                dsm_conflict_version *winner);

#endif
