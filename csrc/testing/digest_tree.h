/* A tree of digests of a replica's items by key range, updated on every change.
 *
 * The leaves are buckets over the top bits of the key's hash, and each inner node is the sum of its
 * 16 children. A bucket's digest is the sum of its items' hashes. Adding and removing items
 * therefore commute, need only the item, and cost one addition per level. Sums are used instead of
 * XOR so that an item counted twice is detected. Replicas with equal roots hold the same items,
 * with an error probability of 1 in 2^64.
 *
 * Nodes are numbered as in a heap: the root is 0, and the children of n are 16 n + 1 to 16 n + 16.
 * The code is pure and does not allocate; the caller provides dsm_digest_tree_words() words. One
 * writer at a time.
 */
#ifndef DSM_TESTING_DIGEST_TREE_H
#define DSM_TESTING_DIGEST_TREE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "../base/hash.h"
#include "../base/status.h"
#include "conflict.h"

enum { DSM_DIGEST_CHILDREN = 16, DSM_DIGEST_CHILD_BITS = 4, DSM_DIGEST_DEPTH_MAX = 6 };

typedef struct dsm_digest_tree {
  uint64_t *digests;
  uint32_t depth; /* levels below the root; there are 16^depth buckets */
  uint32_t leaf_base;
} dsm_digest_tree;

/* Words that a tree of this depth needs. */
size_t dsm_digest_tree_words(uint32_t depth);

/* Initializes an empty tree. Returns DSM_USAGE unless depth is 1 to DSM_DIGEST_DEPTH_MAX. */
dsm_status dsm_digest_tree_init(dsm_digest_tree *tree, uint64_t *words, uint32_t depth);

/* Whether every node is the sum of its children. */
bool dsm_digest_tree_valid(const dsm_digest_tree *tree);

void dsm_digest_tree_add(dsm_digest_tree *tree, uint64_t key_hash, uint64_t item);
void dsm_digest_tree_remove(dsm_digest_tree *tree, uint64_t key_hash, uint64_t item);

/* The digest of one version of one key. It covers every field that distinguishes versions or
 * keys. */
static inline uint64_t dsm_digest_item(uint64_t key_hash, uint64_t key_check,
                                       const dsm_conflict_version *version) {
  uint64_t words[5] = {key_hash, key_check, version->stamp, version->checksum, version->node};
  return dsm_hash64(words, sizeof words, 0);
}

static inline uint32_t dsm_digest_bucket(const dsm_digest_tree *tree, uint64_t key_hash) {
  return (uint32_t)(key_hash >> (64 - DSM_DIGEST_CHILD_BITS * tree->depth));
}

static inline uint32_t dsm_digest_child(uint32_t node, uint32_t child) {
  return node * DSM_DIGEST_CHILDREN + 1 + child;
}

#endif
