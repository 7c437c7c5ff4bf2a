/* The numbers of system calls, including those that older headers lack. */
#ifndef DSM_OS_OS_LINUX_CALL_NUMBERS_H
#define DSM_OS_OS_LINUX_CALL_NUMBERS_H

#include <sys/syscall.h>

#ifndef SYS_pidfd_send_signal
#define SYS_pidfd_send_signal 424
#endif
#ifndef SYS_pidfd_open
#define SYS_pidfd_open 434
#endif
#ifndef SYS_close_range
#define SYS_close_range 436
#endif

#endif
