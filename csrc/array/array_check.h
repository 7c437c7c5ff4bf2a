/* Checks a live array: its files, sessions and tile words, and its backups against the primary.
 *
 * Backups are compared tile by tile, while the tile has no writer. A held tile is skipped. No tile
 * is compared once the array may be written outside sessions (np.asarray), because backups then lag
 * by design. If copies differ, two that agree win; otherwise the primary wins. A lost copy is only
 * reported here. array/array_repair.h repairs it.
 *
 * Elements have no checksums and are not scrubbed. A kill corrupts none, and hashing the tiles
 * after each block would cost more than copying the changes. A hash would also miss the arrays that
 * are written through np.asarray.
 */
#ifndef DSM_ARRAY_ARRAY_CHECK_H
#define DSM_ARRAY_ARRAY_CHECK_H

#include "../mem/check_report.h"
#include "array.h"

/* The array may come from dsm_array_inspect. Adds to report->problems and report->repaired. Returns
 * DSM_OK if the check ran, even if it found problems. */
dsm_status dsm_array_check(dsm_call *call, const dsm_array *array, bool repair,
                           dsm_check_callback *on_fault, void *context, dsm_check_report *report);

#endif
