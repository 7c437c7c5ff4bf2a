/* Memory from the kernel for whatever the cluster needs it for, as long as the cluster has any.
 *
 * What objects were deleted from stays with the arena of its node, with its memory, so that the
 * next object costs no system call. When the kernel has none left for somebody else (another node,
 * another kind of object), it gets some of that back first, and only then is asked again.
 *
 *   I  a free run becomes one without memory by one intent, and only then loses its memory. A kill
 *      in between leaves memory with it, which the next who takes the run uses
 *   I  readers that are late may still look at a page or two of it (longer values are pinned): the
 *      kernel keeps some pages for them (os/os_linux.c), since it would end who finds none
 *
 * operation       blocks                                             may be killed
 * dsm_room_take   not for arenas that others hold: it does without   anywhere
 * dsm_room_make   the same
 */
#ifndef DSM_MEM_ROOM_H
#define DSM_MEM_ROOM_H

#include "arena.h"

/* As dsm_os_segment_back. With no arena's lock held. */
dsm_status dsm_room_take(dsm_call *call, const dsm_os_segment *segment, uint64_t offset,
                         uint64_t bytes);
/* Gives at least so many bytes of free runs back to the kernel, as far as there are; how many.
 * `held`: the node whose arena's lock is ours, or -1. */
uint64_t dsm_room_make(dsm_call *call, uint64_t bytes, int held);
/* Gives all free runs back of the arena whose lock is ours: what lies side by side, with memory and
 * without, becomes one run. */
uint64_t dsm_room_empty(dsm_call *call, unsigned node);

#endif
