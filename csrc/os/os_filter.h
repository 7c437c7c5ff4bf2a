/* Optional system calls under a seccomp filter, which may kill the caller instead of failing.
 * Any thread may call this, also in a raw clone, because it takes no lock and uses no heap. */
#ifndef DSM_OS_OS_FILTER_H
#define DSM_OS_OS_FILTER_H

#include <stdbool.h>

/* The calls that filters usually allow come first, so that one probe covers most of them. */
typedef enum dsm_os_optional_call {
  DSM_OS_CALL_PIDFD,       /* pidfd_open, pidfd_send_signal */
  DSM_OS_CALL_CLOSE_RANGE, /* close_range */
  DSM_OS_CALL_TIME_SLICE,  /* sched_getattr, sched_setattr */
  DSM_OS_CALL_AFFINITY,    /* sched_setaffinity */
  DSM_OS_CALL_CHOWN,       /* fchown, fchownat */
  DSM_OS_CALL_COUNT
} dsm_os_optional_call;

/* Whether the calling thread is known to survive the call. The call may still fail. */
bool dsm_os_may_call(dsm_os_optional_call call);

#endif
