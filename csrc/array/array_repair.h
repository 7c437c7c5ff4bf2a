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
 *   sequence of one tile corrupt        rewritten in place
 *   all copies lost                     DSM_NO_REPLICAS until the array is given up
 *
 * A corrupt file is never used again. The array gets a new number. Under it, lost copies are new
 * files and intact copies are second names of the old files, so views of an intact primary stay
 * valid. A process that uses the old number detects the change while it holds its tiles
 * (array_session.h), and remaps the array.
 *
 * A repair in place would leave half a copy behind a valid header if its process were killed. A
 * generation per copy would add a comparison to every write.
 */
#ifndef DSM_ARRAY_ARRAY_REPAIR_H
#define DSM_ARRAY_ARRAY_REPAIR_H

#include "array.h"

/* The repairing process is the directory's worker (array_directory.h), so repairs are serialized.
 *
 *   reserve   issue the next number. After a kill, the next lookup discards its files
 *   doubt     give a lost primary the untrusted magic. No block starts or publishes there
 *   create    fill new files while writers continue, and link the intact files
 *   hold      lock all tiles, if the primary's words are readable
 *   catch up  copy the changes made since, and compare
 *   publish   one store. A kill before it publishes nothing; after it, others complete the repair
 *   complete  unlink the old names
 *
 * I  nothing is copied from a primary whose words were zeroed. Its magic is changed before anything
 *    is copied from a backup, so no write started in it reaches a copy
 * I  a number is published only after each of its copies was compared with its source
 *
 * Waits at most call->wait_ms for each open block, and never for a dead process. May be killed
 * anywhere.
 */

typedef struct dsm_array_repaired {
  uint32_t copies; /* files replaced and headers rewritten */
  uint64_t bytes;  /* copied */
} dsm_array_repaired;

/* DSM_OK means that the array is now intact. Returns DSM_RETRY if it now has another number.
 * DSM_LOCK_TIMEOUT names a process that holds a tile, is already repairing the array, or denies
 * access to its files. Can also fail with DSM_STORE_FULL or DSM_NO_REPLICAS. */
dsm_status dsm_array_repair(dsm_call *call, uint32_t entry, uint64_t number,
                            dsm_array_repaired *done);

/* True if every tile's sequence number is valid and its lock holds a valid session number. */
bool dsm_array_words_valid(const dsm_array *array);
/* True if the files of `copies` copies exist with that size. Only file metadata is checked. */
bool dsm_array_named(const dsm_space *space, uint64_t number, uint32_t copies, uint64_t bytes);

#endif
