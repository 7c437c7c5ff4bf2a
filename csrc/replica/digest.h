/* The digest of a replica: a summary of fixed size from which differing keys can be decoded.
 *
 * Each object, tombstones included, has a fingerprint f of the timestamps that its merge depends
 * on. Each key has an identifier k. The identifier holds 21 bits of the key's hash in every
 * replica, which is enough to find the key in any of them. The key space is divided into ranges of
 * hashes in three independent ways, and the cell of a range holds the sums of f and of f * k.
 *
 * Subtracting two digests cancels every key on which the replicas agree. A cell in which one key
 * remains gives its identifier by a division. Removing that key from its other cells exposes more
 * keys. This is an invertible Bloom lookup table (difference.h decodes it).
 *
 * A block is a run of stripes. Its own sum lets a digest be rebuilt and audited in small steps.
 *
 *   I  every change of a replica's objects goes through this file, under the replica's lock
 *   I  the cells cover the keys of all blocks but the last `missing`
 *   I  `changing` is set while an object and the cells may disagree. A holder of the lock that
 *      finds it set discards the cells. So a kill anywhere costs a rebuild and nothing else
 *
 * A Merkle tree would find only ranges of keys. Listing those takes a scan of the region or a
 * second index, because a key has another stripe in each replica.
 */
#ifndef DSM_REPLICA_DIGEST_H
#define DSM_REPLICA_DIGEST_H

#include "merge.h"

typedef struct dsm_key_id {
  uint64_t words[2];
} dsm_key_id;

dsm_key_id dsm_digest_key_id(const dsm_space *space, const dsm_group *group, const dsm_key *key);
/* The range of hashes in which the given replica stores the key. */
void dsm_digest_key_hashes(const dsm_space *space, dsm_key_id id, unsigned replica, uint64_t *first,
                           uint64_t *last);
/* The index of the key's cell in one table, counted over all tables. */
uint32_t dsm_digest_cell(dsm_key_id id, unsigned table);
/* Adds a change of the key's fingerprint to its cells, which may be a private array. */
void dsm_digest_add(const dsm_group *group, uint64_t *cells, dsm_key_id id, uint64_t change);

/* Points the key at the given replica. */
static inline void dsm_key_for_replica(const dsm_space *space, const dsm_replica *replica,
                                       dsm_key *key) {
  key->region = replica->copy;
  key->hash = dsm_key_hash(space, key->bytes, key->length, key->kind, key->region);
}

/* Reads a key's fingerprint in a replica, or 0 if it has no object. Takes the stripe's lock. */
dsm_status dsm_digest_read_key(dsm_call *call, const dsm_group *group, unsigned replica,
                               dsm_key *key, uint64_t *fingerprint);

/* These functions need the replica's lock. */

/* dsm_put_decided and dsm_delete_if for a replica. `decide` returns NULL or &merged->value. */
dsm_status dsm_digest_put(dsm_call *call, const dsm_group *group, unsigned replica,
                          const dsm_key *key, dsm_decide *decide, void *context,
                          const dsm_merged *merged);
dsm_status dsm_digest_delete_if(dsm_call *call, const dsm_group *group, unsigned replica,
                                const dsm_key *key, dsm_is_over *is_over, void *context);
/* Discards the cells, because objects were changed without updating them. */
void dsm_digest_discard(const dsm_replica *replica);

/* Discards the cells if the previous holder of the lock was killed in a change. */
static inline void dsm_digest_settle(const dsm_replica *replica) {
  if (DSM_UNLIKELY(dsm_load_relaxed_u32(&replica->digest->changing))) dsm_digest_discard(replica);
}

/* These functions are called without the replica's lock. */

static inline bool dsm_digest_complete(const dsm_replica *replica) {
  return dsm_load_acquire_u32(&replica->digest->missing) == 0;
}

/* Whether both digests are complete and their cells are equal. Takes no lock. */
bool dsm_digest_equal(const dsm_space *space, const dsm_group *group, unsigned replica,
                      unsigned other);

/* Copies the cells; false if they are incomplete. Unless `locked` says that the caller holds the
 * replica's lock, this tries briefly to take it. A copy made without the lock may be torn, but each
 * of its cells is at least as new as the call. */
bool dsm_digest_copy(dsm_space *space, const dsm_group *group, unsigned replica, bool locked,
                     uint64_t *cells);

/* Adds one missing block to the cells. DSM_RETRY while the replica is closed. */
dsm_status dsm_digest_rebuild_step(dsm_call *call, const dsm_group *group, unsigned replica);
/* Discards the cells unless all tables and the blocks have the same total. */
dsm_status dsm_digest_check_totals(dsm_call *call, const dsm_group *group, unsigned replica);
/* Checks the group's next block against its objects, and discards the cells if it is wrong. */
dsm_status dsm_digest_audit_step(dsm_call *call, const dsm_group *group);

static inline uint32_t dsm_digest_blocks(const dsm_space *space) {
  return space->stripe_count < DSM_DIGEST_BLOCKS_MAX ? space->stripe_count : DSM_DIGEST_BLOCKS_MAX;
}

#endif
