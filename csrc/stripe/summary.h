/* The summary of one region in one stripe: how many keys it has there, and where their slots are.
 *
 * All regions share a stripe's table. With the summary, a scan skips the stripes in which its
 * region has nothing, and reads only a small part of the other tables (object/scan.h).
 *
 * The hashes are divided into 256 zones, whose home slots are consecutive at every table size. The
 * zones form a grid of 16 by 16, and the summary has a bit for each row and each column. A zone is
 * marked if both of its bits are set. The summary is one sealed word in the control segment:
 *
 *   bits 0-9    the number of keys. Objects that read as absent are not counted
 *   bits 10-41  the columns and rows
 *   bit 42      the region may have objects that read as absent (tombstones)
 *   bit 43      crowded: every zone is marked, and bits 0-41 are the number of keys
 *
 *   I  an object's zone is marked before its slot is published. A kill or a failed change can
 *      therefore leave too many marks, but never too few
 *   I  the count changes in the intent of the change, after the slots
 *   I  marks are removed only when the region has no object left in the stripe, or by a scan that
 *      holds the lock and has seen all of them
 *
 * Any thread may read a summary. Storing one needs the stripe's lock.
 */
#ifndef DSM_STRIPE_SUMMARY_H
#define DSM_STRIPE_SUMMARY_H

#include "object.h"

#define DSM_ZONE_SIDE 16u
#define DSM_ZONE_SHIFT 44u /* a zone is the top 8 of the bits that dsm_slot_home uses */
#define DSM_SUMMARY_COUNT 0x3FFull
#define DSM_SUMMARY_COLUMN_SHIFT 10u
#define DSM_SUMMARY_ROW_SHIFT 26u
#define DSM_SUMMARY_ZONES (0xFFFFFFFFull << DSM_SUMMARY_COLUMN_SHIFT)
#define DSM_SUMMARY_TOMBSTONES (1ull << 42)
#define DSM_SUMMARY_CROWDED (1ull << 43)

static inline uint64_t dsm_summary_read(const dsm_space *space, uint32_t region, uint32_t stripe,
                                        bool *ok) {
  return dsm_sealed_load(space, DSM_CONTROL_SEGMENT, dsm_space_region_count(space, region, stripe),
                         ok);
}

static inline void dsm_summary_store(const dsm_space *space, uint32_t region, uint32_t stripe,
                                     uint64_t summary) {
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, dsm_space_region_count(space, region, stripe),
                   summary);
}

static inline uint64_t dsm_summary_count(uint64_t summary) {
  return summary & (summary & DSM_SUMMARY_CROWDED ? DSM_SUMMARY_TOMBSTONES - 1 : DSM_SUMMARY_COUNT);
}

/* The zone bits and the tombstone bit. */
static inline uint64_t dsm_summary_marks(uint64_t summary) {
  return (summary & DSM_SUMMARY_CROWDED ? summary | DSM_SUMMARY_ZONES : summary) &
         (DSM_SUMMARY_ZONES | DSM_SUMMARY_TOMBSTONES);
}

static inline uint64_t dsm_summary_make(uint64_t count, uint64_t marks) {
  if (count <= DSM_SUMMARY_COUNT) return count | marks;
  return count | DSM_SUMMARY_CROWDED | (marks & DSM_SUMMARY_TOMBSTONES);
}

/* The summary with another count. All slots of the change must be published before it. */
static inline uint64_t dsm_summary_recount(uint64_t summary, uint64_t count) {
  if (count == 0 && !(summary & DSM_SUMMARY_TOMBSTONES)) return 0;
  return dsm_summary_make(count, dsm_summary_marks(summary));
}

static inline uint64_t dsm_marks_of_object(uint64_t hash, uint8_t codec) {
  unsigned column = (hash >> DSM_ZONE_SHIFT) % DSM_ZONE_SIDE;
  unsigned row = (hash >> DSM_ZONE_SHIFT) / DSM_ZONE_SIDE % DSM_ZONE_SIDE;
  return 1ull << (DSM_SUMMARY_COLUMN_SHIFT + column) | 1ull << (DSM_SUMMARY_ROW_SHIFT + row) |
         (codec == DSM_CODEC_ABSENT ? DSM_SUMMARY_TOMBSTONES : 0);
}

static inline uint32_t dsm_marks_columns(uint64_t marks) {
  return (uint16_t)(marks >> DSM_SUMMARY_COLUMN_SHIFT);
}

static inline uint32_t dsm_marks_rows(uint64_t marks) {
  return (uint16_t)(marks >> DSM_SUMMARY_ROW_SHIFT);
}

/* Marks an object that is about to be published. A corrupt summary is left to the repair. */
static inline void dsm_summary_mark(const dsm_space *space, uint32_t stripe, const dsm_key *key,
                                    uint8_t codec) {
  bool ok;
  uint64_t summary = dsm_summary_read(space, key->region, stripe, &ok);
  uint64_t marked =
      dsm_summary_make(dsm_summary_count(summary),
                       dsm_summary_marks(summary) | dsm_marks_of_object(key->hash, codec));
  if (ok && marked != summary) dsm_summary_store(space, key->region, stripe, marked);
}

#endif
