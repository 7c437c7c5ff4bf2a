/* Restores the lost copies of an array.
 *
 * Copies are files of the cluster, not of a node. They survive a node's death, its removal and the
 * rebuild of its segment. Each kind of loss has its own repair:
 *
 *   name removed, file still open       its bytes stay in use, and a new file replaces it
 *   file gone, zeroed or truncated, or its header corrupt
 *                                       a new file is filled from the primary, or else from a
 *                                       backup
 *   only the primary's header corrupt   rewritten in place; the primary's other words show that the
 *                                       rest is intact
 *   stamps of single tiles corrupt      rewritten in place
 *   all copies lost                     DSM_NO_REPLICAS until the array is given up
 *
 * A corrupt file is never used again. The array gets a new number. Under it, lost copies are new
 * files and intact copies are second names of the old files, so views of an intact primary stay
 * valid. A process that uses the old number detects the change while it holds its tiles
 * (array_session.h), and remaps the array.
 */
#ifndef DSM_ARRAY_ARRAY_REPAIR_H
#define DSM_ARRAY_ARRAY_REPAIR_H

#include "array.h"

/* Who repairs is the directory's worker (array_directory.h), so there is one at a time.
 *
 *   reserve   the next number                     killed: the next finder throws its files away
 *   doubt     a lost primary gets its own magic   killed: nothing is begun or published there
 *   make      new files, filled while writers go on; links for sound ones
 *   hold      all tiles, where the primary's words can be read
 *   catch up  what changed since; compare
 *   publish   one store                           killed before: as it was; after: completed by
 * others complete    the old names go
 *
 *   I  nothing is taken from a primary whose words were zeroed, and nothing of what is begun in it
 *      reaches a copy: its magic goes before anything is taken from a backup
 *   I  a number is published only after each of its copies was compared with what it was filled
 *      from
 *
 * Blocks for open blocks at most call->wait_ms each; never for the dead. Killed anywhere: as above.
 */

typedef struct dsm_array_repaired {
  uint32_t copies; /* files that were replaced, headers that were written anew */
  uint64_t bytes;  /* copied */
} dsm_array_repaired;

/* DSM_OK: it is sound, whatever had to be done. DSM_RETRY: it has another number by now.
 * DSM_LOCK_TIMEOUT with the process that holds a tile, repairs it already, or hides its files;
 * DSM_STORE_FULL; DSM_NO_REPLICAS. */
dsm_status dsm_array_repair(dsm_call *call, uint32_t entry, uint64_t number,
                            dsm_array_repaired *done);

/* Whether the stamps of all tiles verify, and their locks name sessions. */
bool dsm_array_words_valid(const dsm_array *array);
/* Whether so many copies of a number have their names and that size, by the kernel's word alone. */
bool dsm_array_named(const dsm_space *space, uint64_t number, uint32_t copies, uint64_t bytes);

#endif
