/* What one process remembers of a stripe between its checkpoints, in private memory. With it, an
 * incremental file lists the few objects that are gone instead of all that are live.
 *
 *   I  `live` has the stripe's objects at generation `gen`, each once
 *   I  `gone` has the objects of the chain's files that a later scan has missed, in that order
 *
 * The caller discards all histories after a failed checkpoint, and if the base of the next file was
 * not written with them. A history that does not reach back to the base is read from its files.
 */
#ifndef DSM_CHECKPOINT_HISTORY_H
#define DSM_CHECKPOINT_HISTORY_H

#include "base_marks.h"

typedef struct dsm_gone {
  dsm_mark mark;
  uint64_t gen; /* of the first scan that missed it */
} dsm_gone;

/* All zeros is the history of a stripe that was never scanned. */
typedef struct dsm_history {
  dsm_mark *live;
  dsm_gone *gone;
  uint64_t live_count, gone_count;
  uint64_t since, gen; /* generations of the first and the latest scan */
} dsm_history;

/* Whether the history knows the objects of a base that has generation `after`. */
static inline bool dsm_history_covers(const dsm_history *history, uint64_t after) {
  return history->live && history->since <= after;
}
/* Restarts the history from the result of dsm_base_read_marks, for a base with `count` objects at
 * generation `gen`. Changes nothing if the lists have another count, or if there is no memory. */
void dsm_history_restart(dsm_history *history, const dsm_mark_list *added,
                         const dsm_mark_list *gone, uint64_t count, uint64_t gen);
/* Records a scan at `gen` for a file whose base has generation `after`. The marks may repeat.
 * Returns false if there is no memory. */
bool dsm_history_update(dsm_history *history, const dsm_mark *marks, uint64_t count, uint64_t gen,
                        uint64_t after);
/* After an update: replaces the marks with those of the base's objects that are gone. Returns false
 * and changes nothing if they are not known, or if they are not fewer. */
bool dsm_history_list_gone(const dsm_history *history, uint64_t after, dsm_mark *marks,
                           uint64_t *count);
void dsm_history_free(dsm_history *history);

#endif
