/* Compares two scans of a stripe. */
#include "history.h"

#include <stdlib.h>

/* A set of marks. A slot holds 0, or 1 + an index into `marks`. */
typedef struct mark_set {
  dsm_mark *marks;
  uint32_t *slots;
  uint64_t mask;
  uint32_t count;
} mark_set;

static uint32_t *find_slot(const mark_set *set, dsm_mark mark) {
  for (uint64_t at = mark.key_hash;; at++) {
    uint32_t *slot = &set->slots[at & set->mask];
    if (*slot == 0) return slot;
    const dsm_mark *found = &set->marks[*slot - 1];
    if (found->key_hash == mark.key_hash && found->version == mark.version) return slot;
  }
}

static bool fill_set(mark_set *set, const dsm_mark *marks, uint64_t count) {
  while (set->mask < 4 * count) set->mask = 2 * set->mask + 1;
  set->slots = calloc(set->mask + 1, sizeof *set->slots);
  set->marks = malloc((count + 1) * sizeof *marks);
  if (!set->slots || !set->marks) return false;
  for (uint64_t i = 0; i < count; i++) {
    uint32_t *slot = find_slot(set, marks[i]);
    if (*slot) continue;
    set->marks[set->count] = marks[i];
    *slot = ++set->count;
  }
  return true;
}

void dsm_history_restart(dsm_history *history, const dsm_mark_list *added,
                         const dsm_mark_list *gone, uint64_t count, uint64_t gen) {
  mark_set live = {0}, dead = {0};
  uint64_t found = 0;
  bool ok = fill_set(&live, added->marks, added->count);
  ok = ok && fill_set(&dead, gone->marks, gone->count);
  for (uint32_t i = 0; ok && i < live.count; i++)
    if (*find_slot(&dead, live.marks[i]) == 0) live.marks[found++] = live.marks[i];
  if (ok && found == count) {
    dsm_history_free(history);
    *history = (dsm_history){.live = live.marks, .live_count = count, .since = gen, .gen = gen};
  } else {
    free(live.marks);
  }
  free(live.slots);
  free(dead.slots);
  free(dead.marks);
}

/* The new file replaces those after its base, so the objects of those need no entry. */
static bool note_gone(dsm_history *history, uint64_t missed, uint64_t gen, uint64_t after) {
  uint64_t count = 0;
  dsm_gone *gone = realloc(history->gone, (history->gone_count + missed + 1) * sizeof *gone);
  if (!gone) return false;
  for (uint64_t i = 0; i < history->gone_count; i++)
    if (gone[i].mark.version <= after) gone[count++] = gone[i];
  for (uint64_t i = 0; i < missed; i++)
    if (history->live[i].version <= after) gone[count++] = (dsm_gone){history->live[i], gen};
  history->gone = gone;
  history->gone_count = count;
  return true;
}

bool dsm_history_update(dsm_history *history, const dsm_mark *marks, uint64_t count, uint64_t gen,
                        uint64_t after) {
  mark_set set = {0};
  uint64_t missed = 0, old = 0;
  bool ok = fill_set(&set, marks, count);
  for (uint64_t i = 0; ok && i < history->live_count; i++)
    if (*find_slot(&set, history->live[i]) == 0) history->live[missed++] = history->live[i];
  for (uint32_t i = 0; i < set.count; i++) old += set.marks[i].version <= history->gen;
  /* Also start again if a repair has brought back an object that an earlier scan missed. */
  if (!history->live || old != history->live_count - missed) {
    history->since = gen;
    history->gone_count = missed = 0;
  }
  ok = ok && note_gone(history, missed, gen, after);
  free(set.slots);
  free(history->live);
  history->live = set.marks;
  history->live_count = set.count;
  history->gen = gen;
  return ok;
}

bool dsm_history_list_gone(const dsm_history *history, uint64_t after, dsm_mark *marks,
                           uint64_t *count) {
  uint64_t first = history->gone_count;
  while (first && history->gone[first - 1].gen > after) first--;
  if (history->since > after || history->gone_count - first > *count) return false;
  for (*count = 0; first < history->gone_count; first++)
    marks[(*count)++] = history->gone[first].mark;
  return true;
}

void dsm_history_free(dsm_history *history) {
  free(history->live);
  free(history->gone);
}
