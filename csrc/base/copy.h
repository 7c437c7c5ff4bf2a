/* Copies between a segment and private memory.
 *
 * A reader may copy bytes while a writer replaces them, and discards the copy if validation fails.
 * This race is intentional. Under ThreadSanitizer the copies use relaxed atomic accesses, so that
 * only unintended races are reported.
 */
#ifndef DSM_BASE_COPY_H
#define DSM_BASE_COPY_H

#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if defined(__SANITIZE_THREAD__)
#define DSM_COPY_ATOMIC 1
#elif defined(__has_feature)
#if __has_feature(thread_sanitizer)
#define DSM_COPY_ATOMIC 1
#endif
#endif

#ifdef DSM_COPY_ATOMIC
static inline void dsm_copy_out(void *target, const void *shared, size_t bytes) {
  for (size_t i = 0; i < bytes; i++)
    ((uint8_t *)target)[i] = __atomic_load_n((const uint8_t *)shared + i, __ATOMIC_RELAXED);
}

static inline void dsm_copy_in(void *shared, const void *source, size_t bytes) {
  for (size_t i = 0; i < bytes; i++)
    __atomic_store_n((uint8_t *)shared + i, ((const uint8_t *)source)[i], __ATOMIC_RELAXED);
}

static inline void dsm_copy_across(void *shared, const void *other, size_t bytes) {
  for (size_t i = 0; i < bytes; i++)
    __atomic_store_n((uint8_t *)shared + i,
                     __atomic_load_n((const uint8_t *)other + i, __ATOMIC_RELAXED),
                     __ATOMIC_RELAXED);
}

static inline int dsm_copy_compare(const void *shared, const void *other, size_t bytes) {
  for (size_t i = 0; i < bytes; i++)
    if (__atomic_load_n((const uint8_t *)shared + i, __ATOMIC_RELAXED) !=
        ((const uint8_t *)other)[i])
      return 1;
  return 0;
}
#else
/* Do not replace memcpy with `rep movsb`. If the target is 1 to 31 bytes past the source, modulo
 * 4,096, some CPUs run that instruction 17 times slower. The C library knows when it is fast. */
static inline void dsm_copy_out(void *target, const void *shared, size_t bytes) {
  memcpy(target, shared, bytes);
}

static inline void dsm_copy_in(void *shared, const void *source, size_t bytes) {
  memcpy(shared, source, bytes);
}

/* Copies from shared memory to shared memory. */
static inline void dsm_copy_across(void *shared, const void *other, size_t bytes) {
  memcpy(shared, other, bytes);
}

/* Most keys have 8 to 16 bytes. Those are compared as two overlapping words, without a call. */
static inline int dsm_copy_compare(const void *shared, const void *other, size_t bytes) {
  if (bytes < 8 || bytes > 16) return memcmp(shared, other, bytes);
  uint64_t mine[2], theirs[2];
  memcpy(&mine[0], shared, 8);
  memcpy(&theirs[0], other, 8);
  memcpy(&mine[1], (const uint8_t *)shared + bytes - 8, 8);
  memcpy(&theirs[1], (const uint8_t *)other + bytes - 8, 8);
  return ((mine[0] ^ theirs[0]) | (mine[1] ^ theirs[1])) != 0;
}
#endif

/* Like dsm_copy_in and dsm_copy_across, but a value too long for the CPU's caches bypasses them. */
#define DSM_COPY_STREAM_BYTES (16u << 20)
void dsm_copy_streaming(void *shared, const void *source, size_t bytes);
static inline void dsm_copy_value(void *shared, const void *source, size_t bytes) {
  if (__builtin_expect(bytes < DSM_COPY_STREAM_BYTES, 1))
    dsm_copy_across(shared, source, bytes);
  else
    dsm_copy_streaming(shared, source, bytes);
}

#endif
