/* Compares pages with the widest vector unit that the CPU has. */
#include "page_diff.h"

#include "../base/copy.h"
#include "../base/crash.h"
#include "../base/limits.h"

#if defined(__x86_64__) && !defined(DSM_COPY_ATOMIC)
#include <immintrin.h>

#define DIFF_BLOCK_BYTES 256u
/* Two streams are read together. Prefetching this far ahead keeps both supplied. */
#define DIFF_AHEAD_BYTES 1024u

__attribute__((target("avx2"))) static bool differs_by_avx2(const uint8_t *left,
                                                            const uint8_t *right) {
  for (size_t at = 0; at < DSM_PAGE_BYTES; at += DIFF_BLOCK_BYTES) {
    __m256i different = _mm256_setzero_si256();
    for (size_t i = 0; i < DIFF_BLOCK_BYTES; i += 64) {
      _mm_prefetch((const char *)left + at + i + DIFF_AHEAD_BYTES, _MM_HINT_T0);
      _mm_prefetch((const char *)right + at + i + DIFF_AHEAD_BYTES, _MM_HINT_T0);
      const __m256i *mine = (const __m256i *)(const void *)(left + at + i);
      const __m256i *theirs = (const __m256i *)(const void *)(right + at + i);
      __m256i low = _mm256_xor_si256(_mm256_loadu_si256(mine), _mm256_loadu_si256(theirs));
      __m256i high = _mm256_xor_si256(_mm256_loadu_si256(mine + 1), _mm256_loadu_si256(theirs + 1));
      different = _mm256_or_si256(different, _mm256_or_si256(low, high));
    }
    if (!_mm256_testz_si256(different, different)) return true;
  }
  return false;
}
#endif

/* Compares a whole page, or a partial page at either end of the range. */
static bool differs(const uint8_t *left, const uint8_t *right, uint64_t bytes) {
#if defined(__x86_64__) && !defined(DSM_COPY_ATOMIC)
  if (bytes == DSM_PAGE_BYTES && __builtin_cpu_supports("avx2"))
    return differs_by_avx2(left, right);
#endif
  return dsm_copy_compare(left, right, bytes) != 0;
}

static uint64_t walk(uint8_t *target, const uint8_t *left, const uint8_t *right, uint64_t bytes) {
  uint64_t changed = 0;
  for (uint64_t at = 0; at < bytes;) {
    uint64_t part = DSM_PAGE_BYTES - ((uintptr_t)(left + at) & (DSM_PAGE_BYTES - 1));
    if (part > bytes - at) part = bytes - at;
    if (differs(left + at, right + at, part)) {
      changed++;
      if (target) {
        DSM_CRASH_POINT("page_diff.page");
        dsm_copy_in(target + at, right + at, part);
      }
    }
    at += part;
  }
  return changed;
}

uint64_t dsm_page_diff_copy(void *target, const void *source, uint64_t bytes) {
  return walk(target, target, source, bytes);
}

uint64_t dsm_page_diff_count(const void *left, const void *right, uint64_t bytes) {
  return walk(NULL, left, right, bytes);
}
