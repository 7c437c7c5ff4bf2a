/* Starts threads with a chosen stack size. Internal to os_linux*.c. */
#ifndef DSM_OS_OS_LINUX_THREAD_H
#define DSM_OS_OS_LINUX_THREAD_H

#include "os.h"

/* As dsm_os_thread_start. A size of 0 selects the default stack. */
dsm_status dsm_os_thread_start_sized(void (*run)(void *), void *argument, uint64_t stack_bytes,
                                     dsm_os_thread **out);

#endif
