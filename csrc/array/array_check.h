/* Checking one array while it is used: files, sessions, tiles' words, backups against the primary.
 *
 * Backups are compared tile by tile, each while nobody writes it; a tile that somebody holds is
 * passed over, and none is compared once somebody may write beside the sessions (np.asarray), since
 * backups then lag by design. Where they differ two that agree count, else the primary. A copy that
 * is lost is told and not repaired here: that is array/array_repair.h's.
 */
#ifndef DSM_ARRAY_ARRAY_CHECK_H
#define DSM_ARRAY_ARRAY_CHECK_H

#include "../mem/check_report.h"
#include "array.h"

/* The array may be one of dsm_array_look. Adds to report->problems and report->repaired. DSM_OK if
 * the check ran, whatever it found. */
dsm_status dsm_array_check(dsm_call *call, const dsm_array *array, bool repair,
                           dsm_check_tell *tell, void *context, dsm_check_report *report);

#endif
