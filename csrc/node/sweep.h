/* Lets a waiting event loop find dead processes, a few at a time.
 *
 * The owner and the nodes retire each dead process at once (watch.h), but a cluster may have
 * neither. Retiring a process releases what it held, and sends the wake-ups that it still owed.
 */
#ifndef DSM_NODE_SWEEP_H
#define DSM_NODE_SWEEP_H

#include "../mem/space.h"

/* Checks the next few processes after `cursor`, and retires the dead ones. It does not wait for
 * locks if the call does not, and may be killed anywhere. A later round repeats what has failed. */
void dsm_sweep_dead(dsm_call *call, uint32_t *cursor);

#endif
