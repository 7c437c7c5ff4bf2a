/* Anti-entropy: finds the buckets in which two replicas differ, without listing equal items.
 *
 * Source: Demers et al. 1987, with Merkle trees as in Dynamo, section 4.7.
 *
 * The initiator sends the digests of tree nodes. The stateless responder replies with the children
 * of the nodes that differ. The traversal is depth-first with a fixed number of nodes per message,
 * so memory and message size are bounded however much the replicas differ. Equal replicas cost one
 * small query and its answer.
 *
 * A query does not change until its answer arrives, so resend it whenever a message may have been
 * lost. Late or duplicate answers have no effect. Trees may change during an exchange; the next
 * exchange finds any differences that this one missed. Messages are input and are validated.
 */
#ifndef DSM_TESTING_ANTI_ENTROPY_H
#define DSM_TESTING_ANTI_ENTROPY_H

#include "digest_tree.h"

enum {
  DSM_ANTI_ENTROPY_NODES_MAX = 16,
  DSM_ANTI_ENTROPY_CHILDREN_MAX = DSM_ANTI_ENTROPY_NODES_MAX * DSM_DIGEST_CHILDREN,
  DSM_ANTI_ENTROPY_PENDING_MAX = DSM_ANTI_ENTROPY_CHILDREN_MAX * DSM_DIGEST_DEPTH_MAX,
};

typedef struct dsm_anti_entropy_query {
  uint64_t round;
  uint32_t depth, count;
  uint32_t nodes[DSM_ANTI_ENTROPY_NODES_MAX];
  uint64_t digests[DSM_ANTI_ENTROPY_NODES_MAX];
} dsm_anti_entropy_query;

typedef struct dsm_anti_entropy_answer {
  uint64_t round;
  uint32_t depth, count;
  uint32_t differs; /* a bit per node of the query, in its order */
  uint64_t children[DSM_ANTI_ENTROPY_NODES_MAX][DSM_DIGEST_CHILDREN];
} dsm_anti_entropy_answer;

typedef struct dsm_anti_entropy {
  const dsm_digest_tree *tree;
  dsm_anti_entropy_query query;
  uint32_t pending_count;
  uint32_t pending[DSM_ANTI_ENTROPY_PENDING_MAX]; /* deeper nodes are nearer to the end */
} dsm_anti_entropy;

/* Starts an exchange. Rounds count up from first_round, so that a new exchange with the same peer
 * ignores answers to an old one. */
void dsm_anti_entropy_start(dsm_anti_entropy *exchange, const dsm_digest_tree *tree,
                            uint64_t first_round);

/* Returns the query to send or resend, or NULL when the exchange is complete. */
const dsm_anti_entropy_query *dsm_anti_entropy_next(const dsm_anti_entropy *exchange);

/* Answers a query. Returns DSM_USAGE if the query is invalid for a tree of this depth. */
dsm_status dsm_anti_entropy_respond(const dsm_digest_tree *tree,
                                    const dsm_anti_entropy_query *query,
                                    dsm_anti_entropy_answer *answer);

/* Processes an answer. Writes the differing buckets to `buckets`, which must have space for
 * DSM_ANTI_ENTROPY_CHILDREN_MAX, and their number to bucket_count. Returns DSM_USAGE if the
 * answer's shape does not match the current query. */
dsm_status dsm_anti_entropy_receive(dsm_anti_entropy *exchange,
                                    const dsm_anti_entropy_answer *answer, uint32_t *buckets,
                                    uint32_t *bucket_count);

#endif
