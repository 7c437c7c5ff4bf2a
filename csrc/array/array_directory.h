/* The array directory in the control segment, which maps names to segment numbers (I-2).
 *
 * Creating, replacing or removing an array is slow, so a worker named in the entry does it without
 * a lock. One store to `current` commits the change. If the worker dies, `next` names the segments
 * to discard before the commit, and `last` names them after it. The process that finds the dead
 * worker discards them.
 *
 *   reserve   sets the worker, and `next` to a new segment number. Only the worker may now change
 *             the entry
 *   publish   sets last = current, then current = next or 0. This is the commit point
 *   complete  unlinks the segments that `next` or `last` names and `current` does not, then clears
 *             both words and the worker
 *
 *   I  the words change under the registry lock. `current` is also read without it
 *   I  segment numbers never repeat in a cluster, so two equal reads mean an unchanged entry
 *
 * All operations take the registry lock and may be killed anywhere. If the entry has a live worker,
 * reserve returns DSM_LOCK_TIMEOUT and names that worker. An interrupted publish or complete is
 * finished by the next find, or when the dead participant is retired.
 */
#ifndef DSM_ARRAY_ARRAY_DIRECTORY_H
#define DSM_ARRAY_ARRAY_DIRECTORY_H

#include "array.h"

/* The entry and segment number of a name. DSM_NOT_FOUND; DSM_LOCK_TIMEOUT while it is being
 * made. */
dsm_status dsm_array_find(dsm_call *call, const char *name, uint32_t name_bytes, uint32_t *entry,
                          uint64_t *segment_number);
/* Becomes the worker of a new name and gets a number: DSM_RETRY if the name exists by now. */
dsm_status dsm_array_reserve_new(dsm_call *call, const char *name, uint32_t name_bytes,
                                 uint32_t *entry, uint64_t *segment_number);
/* Becomes the worker of an entry that means `current`: DSM_RETRY if it no longer does. */
dsm_status dsm_array_reserve(dsm_call *call, uint32_t entry, uint64_t current,
                             uint64_t *segment_number);
/* As the worker: from now on the name means the segment number; 0: it means nothing. */
dsm_status dsm_array_publish(dsm_call *call, uint32_t entry, uint64_t segment_number);
/* As the worker: removes what is not meant, and is the worker no longer. */
dsm_status dsm_array_complete(dsm_call *call, uint32_t entry);

/* The segment number that an entry means now; 0 if none, or if the word is damaged. */
uint64_t dsm_array_current(const dsm_space *space, uint32_t entry);
/* Whether the entry still means what was mapped, or the mapping is of none. */
static inline bool dsm_array_meant(const dsm_space *space, const dsm_array *array) {
  return array->entry >= DSM_ARRAYS_MAX || dsm_array_current(space, array->entry) == array->number;
}
/* The name of an entry that means a segment number; false if it means none or is damaged. */
bool dsm_array_entry_name(const dsm_space *space, uint32_t entry, char *name, uint32_t *name_bytes);
/* For a new cluster; from then on a directory that was zeroed is none that was never used. */
void dsm_array_directory_init(const dsm_space *space);
bool dsm_array_directory_valid(const dsm_space *space);
/* Number of entries to look at. */
uint32_t dsm_array_entries(const dsm_space *space);
/* A number that differs when any name means another segment number; with the registry lock, at one
 * instant.
 */
uint64_t dsm_array_directory_sum(const dsm_space *space);
/* Removes what dead workers left. */
dsm_status dsm_array_clean_up_dead(dsm_call *call);
/* Removes the names of all segments of all arrays; for the end of a cluster. */
void dsm_array_unlink_all(const dsm_space *space);

/* Counts an array of which no copy is left, once; and copies that were made anew. */
void dsm_array_note_lost(const dsm_space *space, uint32_t entry, uint64_t number);
void dsm_array_note_repaired(const dsm_space *space, uint64_t copies);

/* A process as it stands in shared words: participant + 1 | incarnation << 32. */
uint64_t dsm_array_self(const dsm_space *space);
/* False if that process is gone; *process tells who it is, if known. */
bool dsm_array_alive(const dsm_space *space, uint64_t self, dsm_os_process *process);

#endif
