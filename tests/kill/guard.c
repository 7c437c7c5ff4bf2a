/* Surrounds every shared mapping with guard pages, so that an access outside a segment is reported.
 * Link with --wrap=mmap,--wrap=munmap.
 *
 * With --wrap=dsm_os_random_u64, a cluster's random words come from a seed, so that an image is
 * reproducible.
 */
#define _GNU_SOURCE
#include <stddef.h>
#include <stdint.h>
#include <sys/mman.h>

#define GUARD_BYTES (64u << 12)

void *__real_mmap(void *address, size_t bytes, int protection, int flags, int descriptor,
                  off_t offset);
int __real_munmap(void *address, size_t bytes);
void *__wrap_mmap(void *address, size_t bytes, int protection, int flags, int descriptor,
                  off_t offset);
int __wrap_munmap(void *address, size_t bytes);
uint64_t __wrap_dsm_os_random_u64(void);

uint64_t guard_random = 1;

uint64_t __wrap_dsm_os_random_u64(void) {
  guard_random = guard_random * 6364136223846793005u + 1442695040888963407u;
  return guard_random ^ guard_random >> 29;
}

static size_t whole_pages(size_t bytes) {
  return (bytes + 4095) & ~(size_t)4095;
}

void *__wrap_mmap(void *address, size_t bytes, int protection, int flags, int descriptor,
                  off_t offset) {
  (void)address;
  /* Without a reservation to align and trim, the core makes one mapping and unmaps all of it. */
  if (protection == PROT_NONE) return MAP_FAILED;
  size_t padded = whole_pages(bytes) + 2 * GUARD_BYTES;
  uint8_t *guards =
      __real_mmap(NULL, padded, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (guards == MAP_FAILED) return MAP_FAILED;
  void *inside =
      __real_mmap(guards + GUARD_BYTES, bytes, protection, flags | MAP_FIXED, descriptor, offset);
  if (inside == MAP_FAILED) __real_munmap(guards, padded);
  return inside;
}

int __wrap_munmap(void *address, size_t bytes) {
  return __real_munmap((uint8_t *)address - GUARD_BYTES, whole_pages(bytes) + 2 * GUARD_BYTES);
}
