/* The heap of glibc, which retains freed blocks of up to 32 MiB. */
#include <malloc.h>

#include "os_heap.h"

void dsm_os_heap_trim(void) {
#ifdef __GLIBC__
  malloc_trim(0);
#endif
}
