/* Segments in memory files, which live as long as a process holds them.
 *
 * Such a file has a label but no name in /dev/shm, and only the memory limits its size. A process
 * opens it through the descriptor of a holder. The kernel allows that to a process of the holder's
 * user, group and capabilities unless the holder has changed its user. Any other process requests a
 * descriptor from a program that dsm_os_process_release_holding has started.
 */
#ifndef DSM_OS_OS_HELD_FILE_H
#define DSM_OS_OS_HELD_FILE_H

#include "os.h"

/* Creates a zero-filled file of `file_bytes`, and maps the first `bytes` as a segment. */
dsm_status dsm_os_held_file_create(const char *label, uint64_t file_bytes, uint64_t bytes,
                                   dsm_os_segment *out);
/* Maps the first `bytes` of the file through the process `pid`, or through any process if that is
 * 0. Returns DSM_NOT_FOUND if no accessible process holds the file, or DSM_OS. */
dsm_status dsm_os_held_file_open(const char *label, uint32_t pid, uint64_t bytes,
                                 dsm_os_segment *out);
/* Like dsm_os_held_file_open, through the program that was started for `segment`. */
dsm_status dsm_os_held_file_request(const dsm_os_segment *segment, uint64_t bytes,
                                    dsm_os_segment *out);
/* Maps a part of the file in place of the pages at `start`. All values are multiples of the
 * kernel's page size. */
dsm_status dsm_os_held_file_overlay(const dsm_os_segment *file, uint64_t offset, uint64_t bytes,
                                    uint8_t *start);
/* Records that the caller may not open the file through any of its holders, and returns DSM_OS. */
dsm_status dsm_os_held_file_fail_hidden(void);
/* The counterparts of dsm_os_available_bytes and dsm_os_capacity_bytes. */
uint64_t dsm_os_held_file_available_bytes(void);
uint64_t dsm_os_held_file_capacity_bytes(void);

/* Like dsm_os_process_release. Unless `held` is NULL, the program gets that file as the next
 * descriptor, and after it a socket that listens for requests, if no other program has one. */
dsm_status dsm_os_process_release_holding(const dsm_os_segment *segment, uint32_t number,
                                          const dsm_atomic_u32 *word, uint32_t expected,
                                          const dsm_os_segment *held, char *const *command,
                                          char *const *environment);

#endif
