/* The C library's heap. Any thread may call this. */
#ifndef DSM_OS_OS_HEAP_H
#define DSM_OS_OS_HEAP_H

/* Returns its free pages to the kernel, if the library retains any. */
void dsm_os_heap_trim(void);

#endif
