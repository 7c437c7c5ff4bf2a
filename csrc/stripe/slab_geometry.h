/* The arithmetic of slabs (slab.h): units, bitmaps, lists, and the dimensions of a new wide slab.
 *
 * Pure functions of a dsm_slab, the private copy of a slab's header (mem/intent.h).
 */
#ifndef DSM_STRIPE_SLAB_GEOMETRY_H
#define DSM_STRIPE_SLAB_GEOMETRY_H

#include "../mem/arena.h"

#define DSM_SLAB_UNITS 62u
#define DSM_SLAB_PAGES_MAX 16u
#define DSM_NARROW_BYTES_MAX 256u
#define DSM_SLAB_BYTES_MAX 4352u /* a value of 4 KiB with its header and a key */
#define DSM_FIT_WIDE 4u          /* the first list of wide slabs */
#define DSM_FIT_NONE DSM_FIT_COUNT

typedef struct dsm_slab_shm {
  dsm_atomic_u64 shape; /* sealed: unit / 16 (12) | wide (1) | pages (7) | stripe (16) | list (8) */
  dsm_atomic_u64 link;  /* link-sealed: next << 28 | previous */
  dsm_atomic_u64 bits;  /* bit n for unit n; verified by the next word */
  dsm_atomic_u64 check; /* checksum of the bits and their location */
} dsm_slab_shm;
_Static_assert(sizeof(dsm_slab_shm) == 2 * DSM_ALLOC_UNIT_BYTES, "the header takes two units");
_Static_assert(sizeof(dsm_slab_shm) + DSM_SLAB_UNITS * DSM_ALLOC_UNIT_BYTES == DSM_ARENA_PAGE_BYTES,
               "header and units fill the page of a narrow slab");

static inline bool dsm_slab_is_wide(uint64_t bytes) {
  return bytes > DSM_NARROW_BYTES_MAX;
}

/* The bytes available for units in a slab of `pages` pages. */
static inline unsigned dsm_slab_space(unsigned pages) {
  return pages * DSM_ARENA_PAGE_BYTES - (unsigned)sizeof(dsm_slab_shm);
}

/* Division by the unit, which for narrow slabs is a shift. */
static inline unsigned dsm_slab_divide(unsigned bytes, unsigned unit) {
  return DSM_LIKELY(unit < 2 * DSM_ALLOC_UNIT_BYTES) ? bytes / DSM_ALLOC_UNIT_BYTES : bytes / unit;
}

/* An empty slab that is in no list. */
static inline dsm_slab dsm_slab_make(uint64_t page, unsigned pages, unsigned unit, bool wide) {
  unsigned units = dsm_slab_divide(dsm_slab_space(pages), unit);
  return (dsm_slab){.page = page,
                    .unit = (uint16_t)unit,
                    .pages = (uint8_t)pages,
                    .units = (uint8_t)(units < DSM_SLAB_UNITS ? units : DSM_SLAB_UNITS),
                    .fit = DSM_FIT_NONE,
                    .wide = wide};
}

/* Units of an extent of at most DSM_SLAB_BYTES_MAX. */
static inline unsigned dsm_slab_units(const dsm_slab *slab, uint64_t bytes) {
  return dsm_slab_divide((unsigned)bytes + slab->unit - 1, slab->unit);
}

static inline uint64_t dsm_slab_free_bits(const dsm_slab *slab) {
  return ~slab->bits & ((1ull << slab->units) - 1);
}

/* Bits at which a run of `count` free units starts, found by doubling. */
static inline uint64_t dsm_slab_free_runs(const dsm_slab *slab, unsigned count) {
  uint64_t starts = dsm_slab_free_bits(slab);
  unsigned length = 1;
  if (count > slab->units) return 0;
  for (; length * 2 <= count; length *= 2) starts &= starts >> length;
  return starts & starts >> (count - length);
}

/* Marks the first free run of `bytes` as taken and returns its offset; 0 if there is none. */
static inline uint64_t dsm_slab_allocate(dsm_slab *slab, uint64_t bytes) {
  unsigned count = dsm_slab_units(slab, bytes);
  uint64_t starts = dsm_slab_free_runs(slab, count);
  if (starts == 0) return 0;
  unsigned first = (unsigned)__builtin_ctzll(starts);
  slab->bits |= ((1ull << count) - 1) << first;
  return slab->page * DSM_ARENA_PAGE_BYTES + sizeof(dsm_slab_shm) + first * slab->unit;
}

/* The bits of an extent; 0 if it cannot be an extent of this slab. */
static inline uint64_t dsm_slab_mask(const dsm_slab *slab, uint64_t offset, uint64_t bytes) {
  uint64_t inside = offset - slab->page * DSM_ARENA_PAGE_BYTES - sizeof(dsm_slab_shm);
  if (inside >= (uint64_t)slab->units * slab->unit || bytes > DSM_SLAB_BYTES_MAX ||
      dsm_slab_is_wide(bytes) != slab->wide)
    return 0;
  unsigned first = dsm_slab_divide((unsigned)inside, slab->unit);
  unsigned count = dsm_slab_units(slab, bytes);
  if (first * slab->unit != inside || count > slab->units - first) return 0;
  return ((1ull << count) - 1) << first;
}

/* Bytes of the longest free run. */
static inline unsigned dsm_slab_longest_run(const dsm_slab *slab) {
  unsigned longest = 0;
  for (uint64_t rest = dsm_slab_free_bits(slab); rest;) {
    rest >>= __builtin_ctzll(rest);
    unsigned run = (unsigned)__builtin_ctzll(~rest);
    longest = run > longest ? run : longest;
    rest >>= run;
  }
  return longest * slab->unit;
}

/* Every slab in list `fit` has a free run of at least this many bytes. */
static inline unsigned dsm_fit_bytes(unsigned fit) {
  static const uint16_t bytes[DSM_FIT_COUNT] = {32, 64, 128, 256, 272, 432, 688, 1088, 1728, 2736};
  return bytes[fit];
}

static inline unsigned dsm_fit_first(bool wide) {
  return wide ? DSM_FIT_WIDE : 0;
}

static inline unsigned dsm_fit_end(bool wide) {
  return wide ? DSM_FIT_COUNT : DSM_FIT_WIDE;
}

/* The family's highest list for a free run of `bytes`, or DSM_FIT_NONE if the run is too short. */
static inline unsigned dsm_fit_of(bool wide, unsigned bytes) {
  unsigned reached = 0;
  for (unsigned fit = 0; fit < DSM_FIT_COUNT; fit++) reached += bytes >= dsm_fit_bytes(fit);
  if (reached <= dsm_fit_first(wide)) return DSM_FIT_NONE;
  return (reached < dsm_fit_end(wide) ? reached : dsm_fit_end(wide)) - 1;
}

/* The highest list that the slab may be in. */
static inline unsigned dsm_slab_fit(const dsm_slab *slab) {
  return dsm_fit_of(slab->wide, dsm_slab_longest_run(slab));
}

/* The fewest pages of a slab that holds the extent. */
static inline unsigned dsm_slab_least_pages(uint64_t bytes) {
  return (unsigned)(bytes + DSM_SLAB_UNITS * DSM_ALLOC_UNIT_BYTES - 1) /
         (DSM_SLAB_UNITS * DSM_ALLOC_UNIT_BYTES);
}

/* The pages of a new wide slab for this extent, in a copy that has `live` objects. */
unsigned dsm_slab_choose_pages(uint64_t bytes, uint64_t live);
/* The pages of a new wide slab in a copy whose short-lived extents take `budget` bytes. */
unsigned dsm_slab_pages_within(uint64_t bytes, uint32_t budget);
/* The unit size at which a wide slab of `pages` pages holds the most extents of this size. It is at
 * least 16 bytes per page. */
unsigned dsm_slab_choose_unit(uint64_t bytes, unsigned pages);

#endif
