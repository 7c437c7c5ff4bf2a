/* Remembers each thread's latest failed system call, for the error message.
 *
 * A function of os_linux*.c records the call before it reports a failure. The other layers return
 * DSM_OS on their own only if malloc has failed.
 */
#ifndef DSM_OS_OS_FAILURE_H
#define DSM_OS_OS_FAILURE_H

#include "../base/status.h"

/* Records a static name with errno, which it preserves, and returns DSM_OS. */
dsm_status dsm_os_fail(const char *call);
/* Sets errno first, for a call that returns its error number. */
dsm_status dsm_os_fail_with(const char *call, int number);
/* Returns the result of a call, and records the call if the result is negative. */
int dsm_os_check(const char *call, int result);
/* After DSM_OS, returns the name of the call. *number holds errno, which a clean-up may have
 * overwritten, and receives the call's own error number. */
const char *dsm_os_failed_call(int *number);

#endif
