/* One range of addresses for a growing file: its written bytes, which are read-only, and then a
 * window of private zeros. No write goes through a mapping, so a full disk raises no SIGBUS.
 * Any thread may call these functions.
 */
#ifndef DSM_OS_OS_WINDOW_H
#define DSM_OS_OS_WINDOW_H

#include <stdbool.h>
#include <stdint.h>

/* `bytes` includes the `file_bytes`, which are whole pages. Returns NULL after a failure. */
uint8_t *dsm_os_window_open(int descriptor, uint64_t file_bytes, uint64_t bytes);
void dsm_os_window_close(uint8_t *start, uint64_t bytes);

/* Unmaps the cached pages of the file, and turns read-ahead off or on for later reads. */
void dsm_os_window_release(uint8_t *start, uint64_t file_bytes, bool is_random);

/* Starts to write a range of a file to the disk, so that a later fsync has less to wait for. */
void dsm_os_start_writeback(int descriptor, uint64_t offset, uint64_t bytes);

#endif
