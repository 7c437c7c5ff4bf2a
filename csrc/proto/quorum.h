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

/* Whether more than half of the voters are among the nodes. */
bool dsm_quorum_reached(uint64_t voters, uint64_t nodes);

/* Result of a vote in which yes and no have answered, disjoint sets of nodes. */
dsm_vote_result dsm_quorum_vote(uint64_t voters, uint64_t yes, uint64_t no);

/* The highest index that a majority has acknowledged. acknowledged has an entry per node id that is
 * a voter; 0 where nothing is known. */
uint64_t dsm_quorum_committed(uint64_t voters, const uint64_t *acknowledged);

#endif
