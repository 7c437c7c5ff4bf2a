/* Sealed words: segment words that contain their own checksum.
 *
 * Bytes in a segment are input (I-10), so every word that controls the engine (an offset, a list
 * head, a count) is sealed. It has a 44-bit value and a 20-bit check, or 56 and 8 bits where two
 * links share a word. The check is salted with the word's location, which detects a misplaced word
 * as well as a zeroed page or a flipped bit. Writing a sealed word is still one atomic store.
 *
 * A locator identifies a word in any segment by segment number (0 for control, 1 + node) and byte
 * offset.
 *
 * With one checksum per structure, a change would take two stores, and a kill or a reader between
 * them would find the structure invalid. About one corrupt word in a million passes the long check,
 * and one in 256 the short one, so verified values are still bounds-checked. The short check also
 * misses about one single flipped bit in 540. A salted CRC-8 would miss none, but is not worth a
 * new layout by itself.
 */
#ifndef DSM_BASE_WORD_H
#define DSM_BASE_WORD_H

#include <stdbool.h>
#include <stdint.h>

#define DSM_SEAL_VALUE_BITS 44
#define DSM_SEAL_VALUE_MASK ((1ull << DSM_SEAL_VALUE_BITS) - 1)
#define DSM_LINK_VALUE_BITS 56
#define DSM_LINK_VALUE_MASK ((1ull << DSM_LINK_VALUE_BITS) - 1)

/* The factor is odd and has no long run of zero bits, so every bit of the value affects the check.
 * Eight check bits still miss some single flips, so the lists also compare neighboring links. */
#define DSM_SEAL_FACTOR 0x9E3779B97F4A7C15ull

static inline uint64_t dsm__seal_mix(uint64_t value, uint64_t salt) {
  uint64_t mixed = (value ^ (salt * 0xD6E8FEB86659FD93ull)) * DSM_SEAL_FACTOR;
  return mixed ^ (mixed << 23);
}

static inline uint64_t dsm_seal(uint64_t value, uint64_t salt) {
  return value | (dsm__seal_mix(value, salt) & ~DSM_SEAL_VALUE_MASK);
}

/* Returns the value of a sealed word. If the check fails, returns 0 and sets *ok to false. */
static inline uint64_t dsm_unseal(uint64_t word, uint64_t salt, bool *ok) {
  uint64_t value = word & DSM_SEAL_VALUE_MASK;
  *ok = dsm_seal(value, salt) == word;
  return *ok ? value : 0;
}

static inline uint64_t dsm_link_seal(uint64_t value, uint64_t salt) {
  return value | (dsm__seal_mix(value, salt) & ~DSM_LINK_VALUE_MASK);
}

static inline uint64_t dsm_link_unseal(uint64_t word, uint64_t salt, bool *ok) {
  uint64_t value = word & DSM_LINK_VALUE_MASK;
  *ok = dsm_link_seal(value, salt) == word;
  return *ok ? value : 0;
}

typedef uint64_t dsm_locator;

#define DSM_CONTROL_SEGMENT 0u

static inline dsm_locator dsm_locator_make(unsigned segment, uint64_t offset) {
  return ((uint64_t)segment << 56) | offset;
}

static inline unsigned dsm_locator_segment(dsm_locator locator) {
  return (unsigned)(locator >> 56);
}

static inline uint64_t dsm_locator_offset(dsm_locator locator) {
  return locator & ((1ull << 56) - 1);
}

#endif
