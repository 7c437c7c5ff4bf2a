/* Monitors the files of arrays, in the coordinator's integrity worker.
 *
 * Each poll asks the kernel for the names and sizes of a few arrays. If an array is new or has
 * changed, it is mapped and its headers are verified. Lost copies are repaired
 * (array/array_repair.h). If a writer or a lack of space prevents the repair, the retry waits ten
 * times as long as the attempt took. Arrays with no copy left are remembered.
 *
 * The watch is private to one thread. It may be killed anywhere, because the next coordinator
 * checks every array.
 */
#ifndef DSM_NODE_ARRAY_WATCH_H
#define DSM_NODE_ARRAY_WATCH_H

#include "../array/array.h"
#include "cluster.h"

typedef struct dsm_array_seen {
  uint64_t number;   /* the number last found intact or lost; 0: not checked yet */
  uint64_t bytes;    /* size of each file */
  uint64_t again_ns; /* when to retry the repair */
  uint32_t copies;   /* number of files; 0: all are lost */
} dsm_array_seen;

typedef struct dsm_array_watch {
  uint32_t next;
  dsm_array_seen seen[DSM_ARRAYS_MAX];
} dsm_array_watch;

/* With `deep`, verifies the headers again. Returns early once *stop is 1. */
void dsm_array_watch_poll(dsm_array_watch *watch, dsm_cluster *cluster, bool deep,
                          const dsm_atomic_u32 *stop);

#endif
