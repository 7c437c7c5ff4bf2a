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
/* Prepares new private memory for a large copy. A read does so by itself. */
void dsm_os_memory_file_prepare(void *target, uint64_t bytes);
/* Sets the size, and frees the pages beyond it. */
bool dsm_os_memory_file_truncate(int file, uint64_t bytes);
/* Returns the complete pages of the range to the kernel. False if that cannot punch holes. */
bool dsm_os_memory_file_discard(int file, uint64_t offset, uint64_t bytes);
/* The file's inode, or 0 if the descriptor is closed. */
uint64_t dsm_os_memory_file_identify(int file);

/* Returns another descriptor of the file, or -1. */
int dsm_os_memory_file_duplicate(int file);

/* Returns a descriptor that watches an event counter without keeping it open, or -1. The second
 * function gets it, and returns whether all processes have closed that counter. */
int dsm_os_event_watch(int event);
bool dsm_os_event_is_gone(int watch);

#endif
