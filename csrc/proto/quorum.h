/* Majority quorums over a set of voters.
 *
 * A voter set is a word with one bit for each of the node ids 0 to 63. It must not be empty, which
 * the code that accepts user input checks. All functions are pure.
 */
#ifndef DSM_PROTO_QUORUM_H
#define DSM_PROTO_QUORUM_H

#include <stdbool.h>
#include <stdint.h>

enum { DSM_QUORUM_NODES_MAX = 64 };

typedef enum dsm_vote_result {
  DSM_VOTE_PENDING,
  DSM_VOTE_LOST,
  DSM_VOTE_WON,
} dsm_vote_result;

/* True if `nodes` includes more than half of the voters. */
bool dsm_quorum_reached(uint64_t voters, uint64_t nodes);

/* The result of a vote. `yes` and `no` are the disjoint sets of nodes that have answered. */
dsm_vote_result dsm_quorum_vote(uint64_t voters, uint64_t yes, uint64_t no);

/* The highest index that a majority has acknowledged. `acknowledged` is indexed by node id, and
 * holds 0 for a voter whose progress is unknown. */
uint64_t dsm_quorum_committed(uint64_t voters, const uint64_t *acknowledged);

#endif
