/* How much memory the process may still use. Private to csrc/os/os_linux*.c. */
#ifndef DSM_OS_OS_LINUX_MEMORY_H
#define DSM_OS_OS_LINUX_MEMORY_H

#include <stdint.h>

/* Bytes that can be allocated without risking the OOM killer. A result of at least `wanted` may be
 * too low, because page cache is only counted when the answer depends on it. */
uint64_t dsm_os_linux_memory_available(uint64_t wanted);
/* The machine's memory in bytes, or UINT64_MAX if it is unknown. */
uint64_t dsm_os_linux_memory_total(void);

#endif
