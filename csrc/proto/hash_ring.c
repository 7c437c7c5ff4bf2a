/* Builds a ring with a bucket sort, whose buckets then serve as the lookup index. */
#include "hash_ring.h"

/* There are 2 to 4 buckets per point, so few buckets hold more than one point. */
static uint32_t count_bucket_bits(uint32_t points) {
  return 33 - (uint32_t)__builtin_clz(points | 1);
}

size_t dsm_hash_ring_bytes(uint32_t points) {
  size_t words = (size_t)points + ((size_t)1 << count_bucket_bits(points));
  return ((size_t)points + 1 + (words + 1) / 2) * sizeof(uint64_t);
}

static uint64_t hash_point(const dsm_hash_ring_member *member, uint64_t number) {
  return dsm_hash64(&number, sizeof number, member->position);
}

static bool precedes(const dsm_hash_ring *ring, uint64_t position, uint32_t member,
                     uint32_t point) {
  return position < ring->positions[point] ||
         (position == ring->positions[point] && member < ring->members[point]);
}

/* An insertion sort, in which no point leaves its bucket. */
static void sort_within_buckets(dsm_hash_ring *ring) {
  for (uint32_t next = 1; next < ring->count; next++) {
    uint64_t position = ring->positions[next];
    uint32_t member = ring->members[next], point = next;
    for (; point > 0 && precedes(ring, position, member, point - 1); point--) {
      ring->positions[point] = ring->positions[point - 1];
      ring->members[point] = ring->members[point - 1];
    }
    ring->positions[point] = position;
    ring->members[point] = member;
  }
}

void dsm_hash_ring_build(dsm_hash_ring *ring, const dsm_hash_ring_member *members, uint32_t count,
                         void *memory) {
  *ring = (dsm_hash_ring){.positions = memory};
  for (uint32_t member = 0; member < count; member++) ring->count += members[member].points;
  uint32_t bits = count_bucket_bits(ring->count), bucket_count = 1u << bits;
  ring->shift = 64 - bits;
  ring->members = (uint32_t *)(void *)(ring->positions + ring->count + 1);
  ring->buckets = ring->members + ring->count;
  memset(ring->buckets, 0, bucket_count * sizeof *ring->buckets);
  for (uint32_t member = 0; member < count; member++)
    for (uint32_t i = 0; i < members[member].points; i++)
      ring->buckets[hash_point(&members[member], i) >> ring->shift]++;
  for (uint32_t bucket = 1; bucket < bucket_count; bucket++)
    ring->buckets[bucket] += ring->buckets[bucket - 1];
  /* Each bucket is filled from its end, so its counter finishes at its first point. */
  for (uint32_t member = 0; member < count; member++)
    for (uint32_t i = 0; i < members[member].points; i++) {
      uint64_t position = hash_point(&members[member], i);
      uint32_t point = --ring->buckets[position >> ring->shift];
      ring->positions[point] = position;
      ring->members[point] = member;
    }
  sort_within_buckets(ring);
  ring->positions[ring->count] = UINT64_MAX;
}

void dsm_hash_ring_add_shares(const dsm_hash_ring *ring, double *shares) {
  const uint64_t *positions = ring->positions;
  shares[ring->members[0]] += 1 - (double)(positions[ring->count - 1] - positions[0]) * 0x1p-64;
  for (uint32_t point = 1; point < ring->count; point++)
    shares[ring->members[point]] += (double)(positions[point] - positions[point - 1]) * 0x1p-64;
}
