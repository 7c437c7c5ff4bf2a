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

/* Looks up a name's entry and segment number. Returns DSM_NOT_FOUND, or DSM_LOCK_TIMEOUT while the
 * array is being created. */
dsm_status dsm_array_find(dsm_call *call, const char *name, uint32_t name_bytes, uint32_t *entry,
                          uint64_t *segment_number);
/* Makes the caller the worker for a new name, and issues a number. DSM_RETRY if the name exists. */
dsm_status dsm_array_reserve_new(dsm_call *call, const char *name, uint32_t name_bytes,
                                 uint32_t *entry, uint64_t *segment_number);
/* Makes the caller the worker of an entry. Returns DSM_RETRY if its number is no longer
 * `current`. */
dsm_status dsm_array_reserve(dsm_call *call, uint32_t entry, uint64_t current,
                             uint64_t *segment_number);
/* For the worker: points the name at the segment number. A number of 0 removes the name. */
dsm_status dsm_array_publish(dsm_call *call, uint32_t entry, uint64_t segment_number);
/* For the worker: unlinks the obsolete segments and releases the entry. */
dsm_status dsm_array_complete(dsm_call *call, uint32_t entry);

/* The entry's current segment number, or 0 if it has none or the word is corrupt. */
uint64_t dsm_array_current(const dsm_space *space, uint32_t entry);
/* True if the entry still refers to the mapped array, or if the mapping has no entry. */
static inline bool dsm_array_is_current(const dsm_space *space, const dsm_array *array) {
  return array->entry >= DSM_ARRAYS_MAX || dsm_array_current(space, array->entry) == array->number;
}
/* Reads an entry's name. False if the entry has no array or is corrupt. */
bool dsm_array_entry_name(const dsm_space *space, uint32_t entry, char *name, uint32_t *name_bytes);
/* Initializes the directory of a new cluster, so that a zeroed one is distinguishable from
 * unused. */
void dsm_array_directory_init(const dsm_space *space);
bool dsm_array_directory_valid(const dsm_space *space);
/* The number of entries that may be in use. */
uint32_t dsm_array_entries(const dsm_space *space);
/* A checksum that changes when any name's segment number changes. It is an atomic snapshot if the
 * registry lock is held. */
uint64_t dsm_array_directory_sum(const dsm_space *space);
/* Removes the files that dead workers left. */
dsm_status dsm_array_clean_up_dead(dsm_call *call);
/* Unlinks the segments of all arrays, when the cluster ends. */
void dsm_array_unlink_all(const dsm_space *space);

/* Count a lost array, once per number, and recreated copies. */
void dsm_array_note_lost(const dsm_space *space, uint32_t entry, uint64_t number);
void dsm_array_note_repaired(const dsm_space *space, uint64_t copies);

/* This process's identity in shared words: participant + 1 | incarnation << 32. */
uint64_t dsm_array_self(const dsm_space *space);
/* False if that process has exited. *process receives its identity, if known. */
bool dsm_array_alive(const dsm_space *space, uint64_t self, dsm_os_process *process);

#endif
