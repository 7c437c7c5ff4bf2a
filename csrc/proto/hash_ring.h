/* A consistent-hash ring with virtual nodes (Karger et al. 1997).
 *
 * Stripe placement (placement.h) and the public HashRing class both use this ring. Each member has
 * points on a circle of 2^64 positions, in proportion to its weight. A key belongs to the member of
 * the first point at or after the key's position.
 *
 *   position of a key   XXH3 of the encoded key, seeded by the key's kind
 *   point i of a member XXH3 of i as 8 bytes, seeded by the position of the member's name
 *
 *   I  these two rules and the number of points per weight never change, because users store data
 *      by the answers
 *   I  points are sorted by position, then by member index
 *
 * The functions are pure and do not allocate. Any number of threads may read a ring.
 */
#ifndef DSM_PROTO_HASH_RING_H
#define DSM_PROTO_HASH_RING_H

#include <stdbool.h>

#include "../base/hash.h"

enum {
  DSM_HASH_RING_VIRTUAL_NODES = 160,   /* default number of points per unit of weight */
  DSM_HASH_RING_WEIGHT_ONE = 1000,     /* weights are in thousandths */
  DSM_HASH_RING_POINTS_MAX = 20000000, /* total for all members */
  DSM_HASH_RING_KIND_INTEGER = 3,      /* the key kind of node ids and stripe numbers */
};

typedef struct dsm_hash_ring_member {
  uint64_t position; /* position of the member's name */
  uint32_t points;   /* 0: the member is not on the ring */
} dsm_hash_ring_member;

typedef struct dsm_hash_ring {
  uint64_t *positions; /* per point, ascending, followed by one UINT64_MAX */
  uint32_t *members;   /* per point: the index of its member */
  uint32_t *buckets;   /* per value of the top bits of a position: the first point to check */
  uint32_t count, shift;
} dsm_hash_ring;

static inline uint64_t dsm_hash_ring_position(const void *key, size_t bytes, uint8_t kind) {
  return dsm_hash64(key, bytes, kind);
}

static inline uint64_t dsm_hash_ring_integer_position(uint64_t number) {
  return dsm_hash_ring_position(&number, sizeof number, DSM_HASH_RING_KIND_INTEGER);
}

/* The number of points for a weight. Any weight above 0 has at least one. */
static inline uint64_t dsm_hash_ring_points(uint64_t weight, uint32_t virtual_nodes) {
  uint64_t points =
      (weight * virtual_nodes + DSM_HASH_RING_WEIGHT_ONE / 2) / DSM_HASH_RING_WEIGHT_ONE;
  return points ? points : weight != 0;
}

/* The memory that a ring needs. The result is a multiple of 8. */
size_t dsm_hash_ring_bytes(uint32_t points);
/* Builds the ring in linear time. The members must have 1 to DSM_HASH_RING_POINTS_MAX points in
 * total, and `memory` must be aligned to 8 bytes. */
void dsm_hash_ring_build(dsm_hash_ring *ring, const dsm_hash_ring_member *members, uint32_t count,
                         void *memory);

/* The index of the first point at or after the position. */
static inline uint32_t dsm_hash_ring_find(const dsm_hash_ring *ring, uint64_t position) {
  uint32_t point = ring->buckets[position >> ring->shift];
  point += ring->positions[point] < position; /* without a branch; nearly always the last step */
  while (DSM_UNLIKELY(ring->positions[point] < position)) point++;
  return DSM_LIKELY(point < ring->count) ? point : 0;
}

static inline uint32_t dsm_hash_ring_next(const dsm_hash_ring *ring, uint32_t point) {
  return point + 1 < ring->count ? point + 1 : 0;
}

/* Adds to shares[member] the fraction of the circle that the member owns. */
void dsm_hash_ring_add_shares(const dsm_hash_ring *ring, double *shares);

#endif
