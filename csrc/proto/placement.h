/* Stripe placement by consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam
 * 2016).
 *
 * A stripe has the ring position of its number (hash_ring.h). Its order lists the distinct nodes
 * clockwise from there. A replica stays on its node unless that node is above its share or is no
 * longer usable. So a new node receives its share and nothing else moves, and removing a node moves
 * only that node's replicas. Each place of the preference lists is balanced separately, which makes
 * primaries as even as backups.
 *
 *   share   a node's load bound for one place: stripes * weight / total weight. No list names a
 *           node twice, so a node gets at most one replica of every stripe
 *   hole    a place without a usable node. It goes to the first node in the stripe's order that is
 *           below its share
 *   excess  stripes above a node's share, rounded up. A node below its share takes them, starting
 *           with the stripes in whose order it comes first
 *
 * The functions are pure, and the caller provides scratch memory. A plan depends on the current
 * placement, so the coordinator computes it once and stores it.
 *
 * Without the bounds, a ring with 160 points per node moves up to a quarter more or less than a
 * node's share.
 */
#ifndef DSM_PROTO_PLACEMENT_H
#define DSM_PROTO_PLACEMENT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "../base/status.h"

enum {
  DSM_PLACEMENT_NODES_MAX = 63,
  DSM_PLACEMENT_COPIES_MAX = 5,
  DSM_PLACEMENT_VIRTUAL_NODES_MAX = 4096,
  DSM_PLACEMENT_NO_NODE = 0xFF,
};

/* The nodes of a stripe, primary first. Empty places hold DSM_PLACEMENT_NO_NODE. */
typedef struct dsm_placement_list {
  uint8_t nodes[DSM_PLACEMENT_COPIES_MAX];
} dsm_placement_list;

typedef struct dsm_placement_rules {
  uint32_t stripe_count, copies;
  const uint32_t *weights; /* per node id, in thousandths; 0: not usable */
  uint32_t virtual_nodes;  /* ring points per unit of weight */
} dsm_placement_rules;

/* The scratch memory that planning needs. */
size_t dsm_placement_bytes(const dsm_placement_rules *placement);
/* Changes the lists from the current placement to the planned one. Places beyond the number of
 * usable nodes hold NO_NODE. Returns DSM_USAGE if no node is usable or a number is out of range. */
dsm_status dsm_placement_plan(const dsm_placement_rules *placement, void *scratch,
                              dsm_placement_list *lists);

#endif
