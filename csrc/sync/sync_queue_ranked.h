/* The *ranked* items of a queue, which have a priority or a due time. Internal to csrc/sync.
 *
 *   I  they are the nodes of a tree (sync_queue_tree.h). Its header heads a third chain of blocks,
 *      and exists from the first ranked item until there is neither such an item nor a claim
 *   I  the nodes fill the blocks without gaps, and the newest block comes first. A removal leaves a
 *      hole, into which a second change moves the last node. Memory thus follows the count
 *   I  while a ranked item waits, every put adds a ranked item. The items in the slots therefore
 *      precede all ranked ones of priority 0
 *   I  an item is in a node or in a claim, and the tree's commit moves it
 *
 * All functions need the lock of the queue's record, and may be killed anywhere.
 */
#ifndef DSM_SYNC_SYNC_QUEUE_RANKED_H
#define DSM_SYNC_SYNC_QUEUE_RANKED_H

#include "sync_queue_tree.h"

/* A ranked item, wherever its bytes are stored. */
typedef struct dsm_ranked_item {
  dsm_sync_key key;
  const void *bytes;
  uint32_t length;
  uint32_t deliveries;
  uint8_t codec;
} dsm_ranked_item;

/* The slow path of dsm__ranked_count, for a queue that has a tree. */
dsm_status dsm__ranked_count_nodes(dsm_call *call, const dsm_sync *sync, uint64_t *count);

static inline dsm_status dsm__ranked_count(dsm_call *call, const dsm_sync *sync, uint64_t *count) {
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_TREE, count));
  return DSM_UNLIKELY(*count) ? dsm__ranked_count_nodes(call, sync, count) : DSM_OK;
}

/* The lowest due time, or DSM_SYNC_NEVER. */
dsm_status dsm__ranked_earliest(dsm_call *call, const dsm_sync *sync, int64_t *due_ns);
/* Makes the key of an item that is about to be added. *waiters: how many consumers to wake then. */
dsm_status dsm__ranked_make_key(dsm_call *call, const dsm_sync *sync, dsm_sync_rank rank,
                                dsm_sync_key *key, uint32_t *waiters);
/* Adds an item, with a new serial if its own is 0. The same commit frees `claim`, unless that is 0.
 * The chain of slots must exist. Can fail with DSM_STORE_FULL or DSM_TOO_MANY. */
dsm_status dsm__ranked_add(dsm_call *call, const dsm_sync *sync, dsm_ranked_item item,
                           uint32_t claim);
/* Takes the first ranked item that is due at `now`. Returns DSM_RETRY if there is none, or if its
 * priority is not below *bound. NULL is no bound. */
dsm_status dsm__ranked_take(dsm_call *call, const dsm_sync *sync, int64_t now,
                            const dsm_sync_priority *bound, dsm_sync_item *out);
/* Removes all ranked items. */
dsm_status dsm__ranked_clear(dsm_call *call, const dsm_sync *sync);
/* The first step of a repair: undoes or completes the change of a dead process. */
dsm_status dsm__ranked_recover(dsm_call *call, const dsm_sync *sync);
/* Fills the hole, and frees the blocks that are no longer needed. */
dsm_status dsm__ranked_compact(dsm_call *call, const dsm_sync *sync);

/* A pass over the nodes from last to first, which may span many holds of the lock. */
typedef struct dsm_ranked_pass {
  uint64_t since;  /* only nodes that received their item after this revision are visited */
  uint64_t end;    /* the nodes from this index on are done; UINT64_MAX at first */
  uint64_t budget; /* nodes per hold */
  /* NULL checks the tree's invariants instead. */
  dsm_status (*visit)(void *context, uint64_t index, const dsm_ranked_item *item);
  void *context;
} dsm_ranked_pass;

/* Continues a pass. Returns DSM_RETRY if nodes remain. */
dsm_status dsm__ranked_walk(dsm_call *call, const dsm_sync *sync, dsm_ranked_pass *pass);
/* The current revision, or 0 without a tree. */
dsm_status dsm__ranked_revision(dsm_call *call, const dsm_sync *sync, uint64_t *revision);

#endif
