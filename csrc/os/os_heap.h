/* The C library's heap. Any thread may call this. */
#ifndef DSM_OS_OS_HEAP_H
#define DSM_OS_OS_HEAP_H

#include <stdint.h>

/* Returns its free pages to the kernel, if the library retains any. */
void dsm_os_heap_trim(void);
/* Returns the resident anonymous memory of this process, or 0 if it cannot be read. */
uint64_t dsm_os_heap_resident_bytes(void);

#endif
