/* Notifiers: named POSIX semaphores that are posted when an array changes.
 *
 * The array's directory entry has one bit per notifier, so notifiers outlive a resize or a repair.
 * A semaphore's name is derived from the cluster, the entry and the bit. The process that opened a
 * notifier holds the presence lock of its file, and a file without a holder is swept.
 *
 *   I  bits change under the registry lock. A bit is set before its file exists and is cleared
 *      after the file is gone, so the bits name every file (I-11)
 *   I  a block posts after it released its tiles and before it frees its session. If the writer is
 *      killed in between, the process that recovers the session posts, perhaps a second time
 *   I  a semaphore only signals (I-4). No write waits for one or fails because of one
 *
 * Every function may be killed anywhere.
 *
 * A named semaphore is the one wakeup that any language can use without linking to this library. It
 * has no owner, so it cannot guard data. A writer opens it for each block, and so caches nothing
 * that a kill, a fork or a reused name could invalidate.
 */
#ifndef DSM_ARRAY_ARRAY_NOTIFIER_H
#define DSM_ARRAY_ARRAY_NOTIFIER_H

#include "array.h"

#define DSM_ARRAY_NOTIFIERS_MAX 64u /* per array */

typedef struct dsm_array_notifier {
  dsm_os_segment file;
  uint32_t entry;
  char file_name[DSM_ARRAY_SEGMENT_NAME_BYTES]; /* "/sem." and the semaphore's name */
} dsm_array_notifier;

/* Creates a notifier. Returns DSM_RETRY if the entry no longer refers to this mapping. Can also
 * fail with DSM_TOO_MANY, DSM_CLOSED, DSM_STORE_FULL, DSM_LOCK_TIMEOUT or DSM_OS. */
dsm_status dsm_array_notifier_open(dsm_call *call, const dsm_array *array, dsm_array_notifier *out);
/* The part of dsm_array_notifier_open (array_open.c) that runs under the registry lock. */
dsm_status dsm_array_notifier_create(dsm_call *call, uint32_t entry, dsm_array_notifier *out);
/* Removes the semaphore's name and closes the file. */
void dsm_array_notifier_close(dsm_call *call, dsm_array_notifier *notifier);
/* Posts each notifier of the entry. Without notifiers this is one load. */
void dsm_array_notifiers_post(const dsm_space *space, uint32_t entry);
/* Removes the notifiers of the entry whose processes have exited. */
void dsm_array_notifiers_sweep(dsm_call *call, uint32_t entry);
/* Removes all notifiers of the entry. The caller holds the registry lock, or stops the cluster. */
void dsm_array_notifiers_unlink(const dsm_space *space, uint32_t entry);

#endif
