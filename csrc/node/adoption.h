/* Moves a cluster that no process maps into the caller's PID namespace, as after the restart of a
 * container. Its recorded processes count as dead there, because their start times match no other.
 *
 * The adopter holds the lifetime lock exclusively. It checks the presence locks of the node
 * segments, because processes that only try to attach hold that of the control segment too.
 *
 *   I  while the node headers differ, the control header names a namespace that no process has. If
 *      the adopter is killed, the next process of any namespace therefore adopts the cluster again
 *   I  at most one header is torn, and the others restore it (mem/headers.h)
 */
#ifndef DSM_NODE_ADOPTION_H
#define DSM_NODE_ADOPTION_H

#include "../mem/space.h"

/* Needs a space with only its control segment and configuration, which the caller closes afterward.
 * Returns DSM_RETRY if the caller must attach again, or DSM_USAGE if the cluster is in use. */
dsm_status dsm_adopt_cluster(dsm_call *call);

#endif
