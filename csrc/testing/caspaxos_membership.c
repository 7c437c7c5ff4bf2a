/* Computes the quorums of each step of a membership change. */
#include "caspaxos_membership.h"

static uint32_t majority_of(uint64_t nodes) {
  return (uint32_t)__builtin_popcountll(nodes) / 2 + 1;
}

/* From an odd set to an even one (section 2.3.1), the accept quorum grows first. After a rescan,
 * the prepare quorum may count the new acceptor. An even set acts like the next odd one with a
 * member down (section 2.3.2), so it needs one step. */
uint32_t dsm_paxos_expand(uint64_t nodes, uint32_t node,
                          dsm_paxos_step steps[DSM_PAXOS_STEPS_MAX]) {
  if (node >= DSM_PAXOS_NODES_MAX || nodes == 0 || (nodes >> node & 1)) return 0;
  uint64_t all = nodes | UINT64_C(1) << node;
  uint32_t count = 0;
  if (__builtin_popcountll(nodes) % 2 == 1)
    steps[count++] = (dsm_paxos_step){{nodes, all, majority_of(nodes), majority_of(all)}, true};
  steps[count++] = (dsm_paxos_step){dsm_paxos_config_majority(all), false};
  return count;
}

/* The reverse of expansion. A value that an odd set accepted may have too few replicas in the even
 * remainder for a further removal, so a rescan follows. From an even set, the intermediate accept
 * quorums leave enough replicas on the remaining nodes. */
uint32_t dsm_paxos_shrink(uint64_t nodes, uint32_t node,
                          dsm_paxos_step steps[DSM_PAXOS_STEPS_MAX]) {
  if (node >= DSM_PAXOS_NODES_MAX || !(nodes >> node & 1)) return 0;
  uint64_t rest = nodes & ~(UINT64_C(1) << node);
  if (rest == 0) return 0;
  bool odd = __builtin_popcountll(rest) % 2 == 1;
  uint32_t count = 0;
  if (odd)
    steps[count++] = (dsm_paxos_step){{rest, nodes, majority_of(rest), majority_of(nodes)}, false};
  steps[count++] = (dsm_paxos_step){dsm_paxos_config_majority(rest), !odd};
  return count;
}
