/* Checking everything that must hold in a cluster's segments, while it is used.
 *
 * Stripe by stripe under its lock: copy, table, slots, objects with their checksums (missing ones
 * are filled in), slabs and their bits, replicas against the primary, region counters. Then each
 * arena: runs tile the segment, counters agree, and every run in use is marked by a stripe.
 *
 * With repair, what another replica or the objects themselves still tell is repaired: a damaged
 * object or slot is taken from a replica that validates, counters are recomputed, unmarked runs go
 * back to the arena. What no replica can tell is reported, and stays. A damaged arena that it does
 * not repair is for the coordinator (node/rebuild.h), who is asked.
 */
#ifndef DSM_OBJECT_CHECK_H
#define DSM_OBJECT_CHECK_H

#include "../mem/check_report.h"

/* DSM_OK if the check ran, whatever it found; DSM_LOCK_TIMEOUT if a stripe could not be taken. */
dsm_status dsm_check(dsm_call *call, bool repair, dsm_check_tell *tell, void *context,
                     dsm_check_report *report);

#endif
