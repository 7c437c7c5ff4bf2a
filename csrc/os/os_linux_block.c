/* The mappings of blocks on Linux. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>

#include "os.h"
#include "os_block.h"
#include "os_memory_file.h"

#ifndef MADV_POPULATE_READ
#define MADV_POPULATE_READ 22
#endif

static bool is_unlimited(int resource) {
  struct rlimit limit;
  return getrlimit(resource, &limit) == 0 && limit.rlim_cur == RLIM_INFINITY;
}

bool dsm_os_block_is_allowed(void) {
  return is_unlimited(RLIMIT_AS) && is_unlimited(RLIMIT_DATA) && is_unlimited(RLIMIT_FSIZE);
}

/* Under `mlockall`, a writable twin would get copies of the pages at once, and miss all writes. */
bool dsm_os_block_map(int file, uint64_t offset, uint64_t bytes, dsm_os_block *out) {
  void *twin = mmap(NULL, bytes, PROT_NONE, MAP_PRIVATE | MAP_NORESERVE, file, (off_t)offset);
  if (twin == MAP_FAILED) return false;
  uint8_t *start = dsm_os_map(file, offset, bytes, true);
  if (start)
    *out = (dsm_os_block){start, twin, bytes};
  else
    munmap(twin, bytes);
  return start != NULL;
}

void dsm_os_block_unmap(dsm_os_block *block) {
  if (block->start) munmap(block->start, block->bytes);
  if (block->twin) munmap(block->twin, block->bytes);
  *block = (dsm_os_block){0};
}

/* The first call extends the file, and the last one allocates what has got no huge page. */
bool dsm_os_block_back(int file, uint64_t offset, const dsm_os_block *block) {
  if (fallocate(file, 0, (off_t)(offset + block->bytes - 1), 1) != 0) return false;
  dsm_os_back_with_huge_pages(block->start, block->bytes);
  return fallocate(file, 0, (off_t)offset, (off_t)block->bytes) == 0;
}

/* The pages of a shared mapping in memory become writable too, and many share one fault. */
void dsm_os_block_populate(const dsm_os_block *block) {
  madvise(block->start, block->bytes, MADV_POPULATE_READ);
}

void dsm_os_block_discard(const dsm_os_block *block) {
  madvise(block->start, block->bytes, MADV_REMOVE);
}

bool dsm_os_block_detach(dsm_os_block *block) {
  uint64_t bytes = block->bytes, page = dsm_os_page_bytes();
  /* An old size of 0 duplicates a shared mapping. */
  dsm_os_block shared = {mremap(block->start, 0, bytes, MREMAP_MAYMOVE), NULL, bytes};
  bool is_mapped = shared.start != MAP_FAILED;
  bool is_private =
      is_mapped && mprotect(block->twin, bytes, PROT_READ | PROT_WRITE) == 0 &&
      mremap(block->twin, bytes, bytes, MREMAP_MAYMOVE | MREMAP_FIXED, block->start) != MAP_FAILED;
  if (is_private) {
    block->twin = NULL;
    dsm_os_prefault(block->start, bytes);
    /* Only a write copies a page for certain. This one changes nothing. */
    for (uint64_t at = 0; at < bytes; at += page)
      dsm_fetch_add_relaxed_u32((dsm_atomic_u32 *)(void *)(block->start + at), 0);
    dsm_os_block_discard(&shared);
  } else {
    madvise(block->start, bytes, MADV_DONTFORK);
    block->bytes = 0; /* a child must not unmap what it has put at this address */
  }
  if (is_mapped) dsm_os_block_unmap(&shared);
  return is_private;
}

bool dsm_os_block_can_detach(int file) {
  dsm_os_block block;
  if (!dsm_os_block_map(file, 0, dsm_os_page_bytes(), &block)) return false;
  bool is_private = false;
  if (dsm_os_block_back(file, 0, &block)) {
    volatile uint8_t *byte = block.start;
    uint8_t shared = 1;
    *byte = 1;
    /* The value must survive the detach, and the file must miss a later write. */
    is_private = dsm_os_block_detach(&block) && (*byte)++ == 1 &&
                 dsm_os_memory_file_read(file, 0, &shared, 1) && shared == 0;
  }
  block.bytes = dsm_os_page_bytes(); /* a failed detach has cleared it */
  dsm_os_block_unmap(&block);
  return is_private;
}
