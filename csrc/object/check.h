/* Checks all invariants of a cluster's segments while the cluster is in use.
 *
 * Each stripe is checked under its lock: the copy, table, slots, objects and checksums (missing
 * ones are filled in), slabs and bitmaps, replicas against the primary, and region counters. Then
 * each arena is checked: runs tile the segment, counters match, and a stripe has marked every run
 * in use.
 *
 * With repair enabled, a corrupt object or slot is restored from a valid replica, counters are
 * recomputed, and unmarked runs return to the arena. Corruption that no replica can repair is
 * reported and left in place. If a corrupt arena is not repaired here, the coordinator is asked to
 * rebuild it (node/rebuild.h).
 */
#ifndef DSM_OBJECT_CHECK_H
#define DSM_OBJECT_CHECK_H

#include "../mem/check_report.h"

/* Returns DSM_OK if the check ran, even if it found problems. Returns DSM_LOCK_TIMEOUT if a stripe
 * could not be locked. */
dsm_status dsm_check(dsm_call *call, bool repair, dsm_check_callback *on_fault, void *context,
                     dsm_check_report *report);

#endif
