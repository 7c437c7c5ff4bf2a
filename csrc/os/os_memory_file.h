/* Memory files: shared memory without a name, which processes pass on as descriptors.
 *
 * The kernel frees a file with its last descriptor and mapping, so no kill leaves one behind. The
 * size of /dev/shm does not limit it. A function that fails sets errno.
 */
#ifndef DSM_OS_OS_MEMORY_FILE_H
#define DSM_OS_OS_MEMORY_FILE_H

#include <stdbool.h>
#include <stdint.h>

/* Returns the descriptor of a new, empty file, or -1. */
int dsm_os_memory_file_open(void);
/* Maps the first `bytes`, and extends a shorter file with zeros. Returns NULL on failure. */
void *dsm_os_memory_file_map(int file, uint64_t bytes);
void dsm_os_memory_file_unmap(void *start, uint64_t bytes);
/* Both transfer all bytes or fail. A write extends the file. */
bool dsm_os_memory_file_write(int file, uint64_t offset, const void *source, uint64_t bytes);
bool dsm_os_memory_file_read(int file, uint64_t offset, void *target, uint64_t bytes);
/* Sets the size, and frees the pages beyond it. */
bool dsm_os_memory_file_truncate(int file, uint64_t bytes);
/* Returns the complete pages of the range to the kernel, if that can punch holes. */
void dsm_os_memory_file_discard(int file, uint64_t offset, uint64_t bytes);

#endif
