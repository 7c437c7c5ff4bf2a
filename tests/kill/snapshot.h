/* External access to a cluster's segments, and snapshots of their bytes.
 *
 * A snapshot holds every backed page of every segment. It can be restored into the original
 * segments or into those of another cluster. In the second case, only the cluster name differs from
 * the original. No process may change the segments while a snapshot is taken or restored.
 */
#ifndef DSM_TESTS_KILL_SNAPSHOT_H
#define DSM_TESTS_KILL_SNAPSHOT_H

#include "../../csrc/mem/space.h"

#define SEGMENTS_MAX 6u

typedef struct outside {
  char name[DSM_CLUSTER_NAME_BYTES];
  unsigned count;
  struct {
    int descriptor;
    uint8_t *base;
    uint64_t bytes;
  } segment[SEGMENTS_MAX];
} outside;

typedef struct snapshot {
  unsigned count;
  struct {
    uint64_t page_count, capacity;
    uint32_t *pages; /* ascending page numbers */
    uint8_t *bytes;  /* page_count pages */
  } segment[SEGMENTS_MAX];
} snapshot;

/* Ends the test with a message. It is for failures that only a full machine can cause. */
_Noreturn void give_up(const char *format, ...);

/* Opens the segments of a cluster with that many nodes. */
void outside_open(outside *out, const char *cluster, unsigned node_count);
/* Creates the empty segments of a copy, with the same sizes. */
void outside_make(outside *out, const char *cluster, const outside *like);
void outside_close(outside *self);
void outside_unlink(const outside *self);
/* The blocks of memory that the segments hold. Backing or releasing a page changes the count. */
uint64_t outside_blocks(const outside *self);

void snapshot_take(const outside *from, snapshot *out);
void snapshot_lay(const snapshot *self, const outside *to);
void snapshot_copy(const snapshot *self, snapshot *out);
void snapshot_free(snapshot *self);
/* Page `page` of a segment, or NULL if the snapshot does not hold it. */
uint8_t *snapshot_page(const snapshot *self, unsigned segment, uint64_t page);

/* Gives the segments their own name after another cluster's snapshot was laid. */
void outside_rename(const outside *self);
/* Emulates the kernel's walk of a dead thread's robust list: marks its locks as "owner died". */
unsigned outside_reap(const outside *self, uint32_t thread, const dsm_layout *layout,
                      uint32_t stripe_count);
/* Does that for one other lock, at an offset in the control segment. */
void outside_reap_lock(const outside *self, uint64_t offset, uint32_t thread);

#endif
