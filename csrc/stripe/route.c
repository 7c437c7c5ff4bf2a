/* Publishes and restores routes, and tracks the nodes that moves have touched. */
#include "route.h"

#include "../base/crash.h"

#define NODES_MASK ((1ull << DSM_NODES_MAX) - 1)

void dsm_route_copy(const dsm_space *space, uint32_t stripe, uint64_t word) {
  for (unsigned node = 0; node < space->node_count; node++)
    if (dsm_space_present(space, node))
      dsm_store_relaxed_u64(dsm_space_node_route(space, node, stripe), word);
}

void dsm_route_publish(const dsm_space *space, uint32_t stripe, const uint8_t *nodes,
                       uint32_t count) {
  uint64_t epoch = dsm_load_relaxed_u64(&dsm_space_control(space)->epoch);
  uint64_t word = dsm_route_seal(nodes, count, epoch, stripe);
  DSM_CRASH_POINT("route.ready");
  dsm_store_seq_cst_u64(dsm_space_route(space, stripe), word);
  DSM_CRASH_POINT("route.published");
  dsm_route_copy(space, stripe, word);
  DSM_CRASH_POINT("route.copied");
}

dsm_status dsm_route_refuse(dsm_call *call, uint32_t stripe, uint64_t word, uint64_t lost,
                            dsm_route *route) {
  if (!dsm_route_decode(word, stripe, route))
    return dsm_fail(call, DSM_CORRUPT, "the stripe's route is corrupt", -1, stripe, word, 0);
  for (uint32_t i = 0; i < route->count; i++)
    if (!(lost >> route->nodes[i] & 1) && !dsm_space_present(call->space, route->nodes[i]))
      return dsm_load_relaxed_u64(&call->space->nodes_missed) >> route->nodes[i] & 1
                 ? dsm_nodes_require_mapped(call)
                 : dsm_fail(call, DSM_CORRUPT, "a node of the stripe's route is missing",
                            route->nodes[i], stripe, word, 0);
  return DSM_OK;
}

/* The verified copy that most nodes agree on; 0 if there is none. */
static uint64_t vote(const dsm_space *space, uint32_t stripe) {
  uint64_t best = 0;
  uint32_t most = 0;
  for (uint32_t node = 0; node < space->node_count; node++) {
    if (!dsm_space_present(space, node)) continue;
    uint64_t word = dsm_load_acquire_u64(dsm_space_node_route(space, node, stripe));
    dsm_route route;
    uint32_t votes = 0;
    if (!dsm_route_unseal(space, word, stripe, &route)) continue;
    for (uint32_t other = 0; other < space->node_count; other++)
      votes += dsm_space_present(space, other) &&
               dsm_load_acquire_u64(dsm_space_node_route(space, other, stripe)) == word;
    if (votes > most) {
      most = votes;
      best = word;
    }
  }
  return best;
}

bool dsm_route_restore(const dsm_space *space, uint32_t stripe) {
  dsm_atomic_u64 *word = dsm_space_route(space, stripe);
  uint64_t corrupt = dsm_load_acquire_u64(word);
  dsm_route route;
  /* A valid route is retained even if its nodes are not mapped, because a copy may be older. */
  if (dsm_route_decode(corrupt, stripe, &route))
    return dsm_route_unseal(space, corrupt, stripe, &route);
  uint64_t voted = vote(space, stripe);
  if (voted == 0) return false;
  dsm_cas_acq_rel_u64(word, &corrupt, voted);
  DSM_CRASH_POINT("route.restored");
  return dsm_route_unseal(space, dsm_load_acquire_u64(word), stripe, &route);
}

dsm_status dsm_route_read(dsm_call *call, uint32_t stripe, dsm_route *out) {
  const dsm_space *space = call->space;
  for (;;) {
    uint64_t epoch = dsm_space_epoch(space);
    uint64_t word = dsm_load_acquire_u64(dsm_space_route(space, stripe));
    if (DSM_LIKELY(dsm_route_unseal(space, word, stripe, out))) return DSM_OK;
    /* The route may include a node that joined after this process last updated its mappings. */
    if (dsm_nodes_catch_up(call) || dsm_route_restore(space, stripe) ||
        !dsm_space_current(space, epoch))
      continue;
    DSM_TRY(dsm_nodes_require_mapped(call));
    return dsm_fail(call, DSM_CORRUPT, "the stripe's route and all its copies are corrupt", -1,
                    stripe, word, 0);
  }
}

static uint64_t with_parity(uint64_t nodes) {
  return nodes | (uint64_t)__builtin_parityll(nodes) << DSM_NODES_MAX;
}

static uint64_t nodes_of(uint64_t word) {
  uint64_t nodes = word & NODES_MASK;
  return with_parity(nodes) == word ? nodes : NODES_MASK;
}

uint64_t dsm_leftovers_read(const dsm_space *space, uint32_t stripe) {
  return nodes_of(dsm_load_acquire_u64(dsm_space_leftovers(space, stripe)));
}

static void change(const dsm_space *space, uint32_t stripe, uint64_t add, uint64_t remove) {
  dsm_atomic_u64 *word = dsm_space_leftovers(space, stripe);
  uint64_t old = dsm_load_relaxed_u64(word);
  while (
      !dsm_cas_acq_rel_u64(word, &old, with_parity((nodes_of(old) | add) & ~remove & NODES_MASK))) {
  }
  DSM_CRASH_POINT("leftovers.changed");
}

void dsm_leftovers_add(const dsm_space *space, uint32_t stripe, uint64_t nodes) {
  if (nodes & ~dsm_leftovers_read(space, stripe)) change(space, stripe, nodes, 0);
}

void dsm_leftovers_remove(const dsm_space *space, uint32_t stripe, uint64_t nodes) {
  if (nodes & dsm_leftovers_read(space, stripe)) change(space, stripe, 0, nodes);
}

bool dsm_stripe_has_lost_node(const dsm_space *space, uint32_t stripe) {
  dsm_route route;
  uint64_t lost = dsm_load_relaxed_u64(&space->nodes_lost);
  if (DSM_LIKELY(!lost)) return false;
  if (!dsm_route_decode(dsm_load_acquire_u64(dsm_space_route(space, stripe)), stripe, &route))
    return true;
  for (uint32_t i = 0; i < route.count; i++)
    if (lost >> route.nodes[i] & 1) return true;
  return false;
}
