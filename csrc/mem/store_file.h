/* The store file: a memory file that holds a private cluster's data outside /dev/shm.
 *
 * A cluster has one if it has a single node and its name ends with ".memfd.mp.private". The file
 * holds the node's segment and, after a gap, the control segment's areas for named objects and
 * queue items. Each process maps that second part over its control segment, so all offsets are
 * those of any other cluster. The control segment's own file keeps the name, the file locks and
 * the fixed tables.
 *
 *   I  each participant and each guard holds one descriptor of the file. A forked child inherits
 *      it, and no other program does. The kernel frees the file with its last holder
 *   I  a process maps the file before it joins, and before it reads the areas in it
 *   I  the file is sparse and has its final size from the start
 *   I  the node's segment is never replaced, and no node is added
 *
 * A kill leaves no state here. If it ends the last holder, the control segment is stale.
 *
 * A default container has 64 MiB of /dev/shm, whereas the standard manager can use all memory. A
 * control segment with a name leaves the rules for lifetimes and sweeping as they are. A new
 * process opens the file through /proc, or else receives it from the guard, because /proc denies
 * access to a process with another group or fewer capabilities. Queues have narrow slots here, or
 * queued integers would take several times the memory of their Python objects.
 */
#ifndef DSM_MEM_STORE_FILE_H
#define DSM_MEM_STORE_FILE_H

#include "space.h"

bool dsm_store_file_used(const dsm_config_shm *config);
/* The default size of a node's segment. */
uint64_t dsm_store_capacity_bytes(const dsm_config_shm *config);
/* The bytes by which the cluster's data can still grow. */
uint64_t dsm_store_available_bytes(const dsm_space *space);

/* Both map the node's segment as *out, and the control segment's areas in place. The second
 * returns DSM_NOT_FOUND if no process that this one may access holds the file. */
dsm_status dsm_store_file_create(const dsm_space *space, dsm_os_segment *out);
dsm_status dsm_store_file_open(const dsm_space *space, dsm_os_segment *out);

/* Like dsm_os_segment_populate, for any segment of any cluster. */
dsm_status dsm_store_populate(const dsm_space *space, const dsm_os_segment *segment,
                              uint64_t offset, uint64_t bytes);
/* Like dsm_os_segment_discard, for the heap and the blocks of named objects in any cluster. */
void dsm_store_discard_sync(const dsm_space *space, uint64_t offset, uint64_t bytes);

#endif
