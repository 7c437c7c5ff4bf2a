/* Copies long values with non-temporal stores.
 *
 * glibc does so too, but it interleaves several pages. On some CPUs that halves the speed if the
 * target is slightly past the source, modulo 4,096, as a value behind its header usually is.
 */
#include "copy.h"

#if defined(__x86_64__) && !defined(DSM_COPY_ATOMIC)
#include <immintrin.h>

#include "sizes.h"

void dsm_copy_streaming(void *shared, const void *source, size_t bytes) {
  uint8_t *to = shared;
  const uint8_t *from = source;
  size_t at = dsm_min(-(uintptr_t)to % DSM_LINE_BYTES, bytes);
  memcpy(to, from, at);
  _mm_sfence(); /* no other fence orders these stores */
  for (; at + DSM_LINE_BYTES <= bytes; at += DSM_LINE_BYTES) {
    __m128i line[DSM_LINE_BYTES / sizeof(__m128i)];
    memcpy(line, from + at, sizeof line);
    for (size_t i = 0; i < sizeof line / sizeof *line; i++)
      _mm_stream_si128((__m128i *)(void *)(to + at) + i, line[i]);
  }
  _mm_sfence();
  memcpy(to + at, from + at, bytes - at);
}
#else
void dsm_copy_streaming(void *shared, const void *source, size_t bytes) {
  dsm_copy_across(shared, source, bytes);
}
#endif
