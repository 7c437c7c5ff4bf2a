/* Counts votes, and computes the committed index as an order statistic. */
#include "quorum.h"

static uint32_t count_of(uint64_t nodes) {
  return (uint32_t)__builtin_popcountll(nodes);
}

static uint32_t majority(uint64_t voters) {
  return count_of(voters) / 2 + 1;
}

bool dsm_quorum_reached(uint64_t voters, uint64_t nodes) {
  return count_of(voters & nodes) >= majority(voters);
}

dsm_vote_result dsm_quorum_vote(uint64_t voters, uint64_t yes, uint64_t no) {
  if (dsm_quorum_reached(voters, yes)) return DSM_VOTE_WON;
  return dsm_quorum_reached(voters, ~no) ? DSM_VOTE_PENDING : DSM_VOTE_LOST;
}

uint64_t dsm_quorum_committed(uint64_t voters, const uint64_t *acknowledged) {
  /* The greatest indexes in descending order, as many as a majority has voters. */
  uint64_t greatest[DSM_QUORUM_NODES_MAX];
  uint32_t wanted = majority(voters), held = 0;
  for (uint64_t left = voters; left != 0; left &= left - 1) {
    uint64_t index = acknowledged[__builtin_ctzll(left)];
    uint32_t hole = held;
    if (held < wanted)
      held++;
    else if (greatest[--hole] >= index)
      continue;
    for (; hole > 0 && greatest[hole - 1] < index; hole--) greatest[hole] = greatest[hole - 1];
    greatest[hole] = index;
  }
  return greatest[wanted - 1];
}
