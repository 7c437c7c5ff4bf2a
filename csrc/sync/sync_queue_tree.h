/* The tree that orders a queue's ranked items. Internal to sync_queue*.c.
 *
 * It is an AVL tree (Adelson-Velsky and Landis, 1962), ordered by priority and then by due time.
 * Each node also has the earliest due time of its subtree. One descent thus finds the first item
 * that is due, and no item is moved when its delay ends.
 *
 *   I  a change stores O(log n) words, and first appends the old value of each to an undo log
 *   I  the store that empties the log commits the change. The process that inherits the queue's
 *      lock from a dead owner undoes the log, so no kill costs a pass over all items
 *
 * All functions need the lock of the queue's record, and may be killed anywhere.
 */
#ifndef DSM_SYNC_SYNC_QUEUE_TREE_H
#define DSM_SYNC_SYNC_QUEUE_TREE_H

#include "sync_queue_chain.h"

#define DSM__NODE_BITS 6 /* a node's id is block | index in the block */
#define DSM__NODES_PER_BLOCK 49u
#define DSM__UNDO_MAX 1000u /* 20 stores for each level of the highest tree, and a few more */

typedef struct dsm_queue_node_shm {
  dsm_atomic_u64 children[2]; /* sealed */
  dsm_atomic_u64 parent;      /* sealed: height 8 | parent 32 */
  dsm_atomic_u64 earliest;    /* the lowest due time in the subtree */
  dsm_sync_key key;
  dsm_sync_slot_shm slot; /* `head` has the deliveries, and `check` also covers the key */
} dsm_queue_node_shm;
_Static_assert(sizeof(dsm_queue_node_shm) == 320, "the tree's part is one line");

/* A revision is a value of the header's `revision`. */
typedef struct dsm_queue_nodes_shm {
  dsm_queue_node_shm nodes[DSM__NODES_PER_BLOCK];
  dsm_atomic_u64 first;                           /* sealed: the nodes in the earlier blocks */
  dsm_atomic_u64 latest;                          /* the highest of the following */
  dsm_atomic_u64 revisions[DSM__NODES_PER_BLOCK]; /* at which each node received its item */
} dsm_queue_nodes_shm;
_Static_assert(sizeof(dsm_queue_nodes_shm) <= DSM_SYNC_BLOCK_BYTES, "one block");

typedef struct dsm_queue_tree_shm {
  dsm_queue_node_shm none;   /* node 0: the empty subtree, and the root's parent */
  dsm_atomic_u64 count;      /* sealed: ranked items */
  dsm_atomic_u64 hole;       /* sealed: the node that the last one must be moved to, or 0 */
  dsm_atomic_u64 left_claim; /* sealed: the claim that the newest item has left, or 0 */
  dsm_atomic_u64 revision;   /* grows with each change, also from one header to the next */
  dsm_atomic_u64 logged;     /* sealed: entries of the log */
  struct {
    dsm_atomic_u64 offset; /* sealed: in the control segment */
    dsm_atomic_u64 value;
  } log[DSM__UNDO_MAX];
} dsm_queue_tree_shm;
_Static_assert(sizeof(dsm_queue_tree_shm) <= DSM_SYNC_BLOCK_BYTES, "one block");

/* One call's access to a tree. After the first failure, reads return 0 and stores do nothing, so
 * the caller checks `status` only at the end. */
typedef struct dsm_queue_tree {
  dsm_call *call;
  const dsm_sync *sync;
  dsm_queue_tree_shm *header; /* NULL if the queue has none */
  uint32_t block;             /* of the header */
  uint32_t logged;
  dsm_status status;
} dsm_queue_tree;

dsm_status dsm__tree_open(dsm_call *call, const dsm_sync *sync, dsm_queue_tree *out);
/* Writes the header of an empty tree into a block. */
void dsm__tree_init(const dsm_space *space, uint32_t block);

uint64_t dsm__tree_read(dsm_queue_tree *tree, const dsm_atomic_u64 *word);
/* Logs and stores any sealed word of the queue. */
void dsm__tree_write(dsm_queue_tree *tree, dsm_atomic_u64 *word, uint64_t value);
/* Commits the logged stores, or undoes them after a failure. Returns `status`. */
dsm_status dsm__tree_commit(dsm_queue_tree *tree);
dsm_status dsm__tree_undo(dsm_queue_tree *tree);

dsm_queue_node_shm *dsm__tree_node(dsm_queue_tree *tree, uint32_t node);
/* The lowest due time, or DSM_SYNC_NEVER if the tree is empty. */
int64_t dsm__tree_earliest(dsm_queue_tree *tree);
/* The first node that is due at `now`, or 0. */
uint32_t dsm__tree_first_due(dsm_queue_tree *tree, int64_t now);
/* Links a node that has its key. */
void dsm__tree_insert(dsm_queue_tree *tree, uint32_t node);
void dsm__tree_remove(dsm_queue_tree *tree, uint32_t node);
/* Puts `replacement` in the place of `node`. */
void dsm__tree_replace(dsm_queue_tree *tree, uint32_t node, uint32_t replacement);
/* Checks the links, the order and the derived words of one node. */
dsm_status dsm__tree_check(dsm_queue_tree *tree, uint32_t node);

#endif
