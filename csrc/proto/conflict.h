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
#ifndef DSM_PROTO_CONFLICT_H
#define DSM_PROTO_CONFLICT_H

#include <stddef.h>
#include <stdint.h>

#include "../base/status.h"

typedef struct dsm_conflict_version {
  uint64_t stamp; /* of a hybrid clock */
  uint64_t checksum;
  uint64_t handle; /* the caller's own; neither compared nor read */
  uint32_t node;
} dsm_conflict_version;

typedef enum dsm_conflict_policy {
  DSM_CONFLICT_LAST_WRITE_WINS,
  DSM_CONFLICT_FIRST_WRITE_WINS,
  DSM_CONFLICT_CUSTOM,
} dsm_conflict_policy;

/* Index of the winner among count ascending, distinct versions. */
typedef size_t dsm_conflict_resolver(const dsm_conflict_version *versions, size_t count,
                                     void *context);

/* Below, at or above 0 as left lies to right in the total order. */
int dsm_conflict_compare(const dsm_conflict_version *left, const dsm_conflict_version *right);

/* Sorts the versions, drops repeated ones and returns how many are left. */
size_t dsm_conflict_order(dsm_conflict_version *versions, size_t count);

/* Orders the versions as above and names the winner. resolver and context are read for
 * DSM_CONFLICT_CUSTOM alone. DSM_USAGE without versions, or when the resolver names none of them.
 */
dsm_status dsm_conflict_resolve(dsm_conflict_policy policy, dsm_conflict_version *versions,
                                size_t count, dsm_conflict_resolver *resolver, void *context,
                                dsm_conflict_version *winner);

#endif
