/* The mappings of blocks (mem/blocks.h): shared memory that can become private where it is.
 *
 * Each shared mapping has a *twin*: a private mapping of the same range, which is inaccessible and
 * has no pages. A mapping can therefore be detached after the file's descriptor has been closed.
 *
 * The caller serializes the calls on one mapping. Other threads may use its bytes meanwhile.
 */
#ifndef DSM_OS_OS_BLOCK_H
#define DSM_OS_OS_BLOCK_H

#include <stdbool.h>
#include <stdint.h>

typedef struct dsm_os_block {
  uint8_t *start, *twin; /* NULL without a mapping; a detached one has no twin */
  uint64_t bytes;
} dsm_os_block;

/* False under a limit on address space, data or file size, which blocks would use up. */
bool dsm_os_block_is_allowed(void);
/* Maps a range of a memory file. Returns false, and maps nothing, if the kernel refuses. */
bool dsm_os_block_map(int file, uint64_t offset, uint64_t bytes, dsm_os_block *out);
void dsm_os_block_unmap(dsm_os_block *block);
/* Allocates the pages of a mapped range, which are huge where possible. False without memory. */
bool dsm_os_block_back(int file, uint64_t offset, const dsm_os_block *block);
/* Takes the page faults of a backed range in one call. */
void dsm_os_block_populate(const dsm_os_block *block);
/* Returns the pages to the kernel. */
void dsm_os_block_discard(const dsm_os_block *block);
/* Replaces the mapping by private memory with the same contents, and discards the shared pages. No
 * write of another thread is lost. On failure, it stays shared, and no child inherits it. */
bool dsm_os_block_detach(dsm_os_block *block);
/* Tries a detach on one page of an empty memory file. An emulator may lack the calls for it. */
bool dsm_os_block_can_detach(int file);

#endif
