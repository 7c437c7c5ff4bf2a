/* The default bound. A cluster's channels that have no bound of their own share one *quota*: a
 * quarter of the nodes' segments, of their file system or of the memory limit, whichever is least.
 *
 * Their usage counts all replicas. A process compares usage and quota again after it has put its
 * *credit*, which shrinks near the quota. It then drops the oldest messages of the largest
 * channels. Each process can therefore exceed the quota by its credit and one message. The newest
 * message of a channel always stays.
 *
 * Any function may be killed anywhere, and any threads may call at once. The caller holds no lock.
 */
#ifndef DSM_CHANNEL_QUOTA_H
#define DSM_CHANNEL_QUOTA_H

#include "channel.h"

/* The hints of one process, which start as zeros. */
typedef struct dsm_channel_quota {
  dsm_atomic_u64 credit;
  dsm_atomic_u64 bytes, expires_ns; /* a limit may change */
} dsm_channel_quota;

/* Call this after a put of `length` bytes. Returns whether dsm_channel_quota_enforce is due. */
bool dsm_channel_quota_spend(const dsm_space *space, const dsm_sync *sync, dsm_channel_quota *quota,
                             uint64_t length);
/* Drops messages until the quota holds, as far as it can, and renews the credit. */
void dsm_channel_quota_enforce(dsm_space *space, dsm_channel_quota *quota);

/* Drops old messages for one of `length` bytes that found the store full. A channel with its own
 * bound drops only its own. The caller counts its attempts from 0. Returns whether the put is worth
 * another one. Nothing is dropped for a message that is larger than all of those together. */
bool dsm_channel_make_space(dsm_space *space, const dsm_sync *sync, uint64_t length,
                            unsigned attempt);

#endif
