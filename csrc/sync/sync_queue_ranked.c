/* Stores a queue's ranked items in nodes, and moves them to and from claims. */
#include "sync_queue_ranked.h"

#include <string.h>

#include "../base/crash.h"
#include "../base/hash.h"

#define LENGTH_SHIFT 36 /* a node's `head`: bytes 8 | codec 8 | deliveries 28 */
#define CODEC_SHIFT 28
#define DELIVERIES_MAX ((1u << CODEC_SHIFT) - 1)
#define INDEX_MASK ((1u << DSM__NODE_BITS) - 1)

static dsm_queue_nodes_shm *nodes_of(const dsm_queue_tree *tree, uint32_t block) {
  return (dsm_queue_nodes_shm *)(void *)dsm_sync_block(tree->call->space, block);
}

/* Advances to the next block of nodes, or 0. *first is the index of its first node. */
static dsm_status next_block(dsm_queue_tree *tree, uint32_t *block, uint64_t *first) {
  DSM_TRY(dsm_sync_block_next(tree->call, tree->sync, *block, block));
  if (*block && !dsm_sync_block_ours(tree->call->space, tree->sync, *block))
    return dsm_sync_fail_corrupt(tree->call, tree->sync, "the queue's block chain is corrupt");
  *first = *block ? dsm__tree_read(tree, &nodes_of(tree, *block)->first) : 0;
  return tree->status;
}

static uint64_t advance_revision(dsm_queue_tree *tree) {
  uint64_t revision = dsm_load_relaxed_u64(&tree->header->revision) + 1;
  dsm_store_release_u64(&tree->header->revision, revision);
  return revision;
}

/* The revisions need no log, because one that is too high only makes a pass visit the node. */
static uint64_t mark_changed(dsm_queue_tree *tree, uint32_t node) {
  dsm_queue_nodes_shm *block = nodes_of(tree, node >> DSM__NODE_BITS);
  uint64_t revision = advance_revision(tree);
  dsm_store_release_u64(&block->latest, revision);
  dsm_store_release_u64(&block->revisions[node & INDEX_MASK], revision);
  return revision;
}

static uint64_t check_of(const dsm_queue_node_shm *node, uint64_t head) {
  return dsm_hash64(node->slot.bytes, head >> LENGTH_SHIFT,
                    dsm_hash64(&node->key, sizeof node->key, head));
}

static void write_node(const dsm_space *space, dsm_queue_node_shm *node,
                       const dsm_ranked_item *item) {
  uint64_t head = (uint64_t)item->length << LENGTH_SHIFT | (uint64_t)item->codec << CODEC_SHIFT |
                  (item->deliveries < DELIVERIES_MAX ? item->deliveries : DELIVERIES_MAX);
  node->key = item->key;
  memcpy(node->slot.bytes, item->bytes, item->length);
  dsm_sync_set(space, &node->slot.head, head);
  dsm_store_relaxed_u64(&node->slot.check, check_of(node, head));
}

/* out->bytes points into the node. A failure leaves the tree's status unchanged. */
static dsm_status read_node(dsm_queue_tree *tree, const dsm_queue_node_shm *node,
                            dsm_ranked_item *out) {
  uint64_t head;
  DSM_TRY(dsm__queue_read(tree->call, tree->sync, &node->slot.head, &head));
  *out = (dsm_ranked_item){node->key, node->slot.bytes, (uint32_t)(head >> LENGTH_SHIFT),
                           head & DELIVERIES_MAX, (uint8_t)(head >> CODEC_SHIFT)};
  if (out->length > DSM_SYNC_SLOT_BYTES ||
      check_of(node, head) != dsm_load_relaxed_u64(&node->slot.check))
    return dsm_sync_fail_corrupt(tree->call, tree->sync, "checksum mismatch in a queue item");
  return DSM_OK;
}

/* A corrupt item stays corrupt, so that the get that reaches it reports it. */
static void copy_node(const dsm_space *space, const dsm_queue_node_shm *from,
                      dsm_queue_node_shm *to) {
  bool ok;
  uint64_t head = dsm_sync_get(space, &from->slot.head, &ok), length = head >> LENGTH_SHIFT;
  to->key = from->key;
  if (length <= DSM_SYNC_SLOT_BYTES) memcpy(to->slot.bytes, from->slot.bytes, length);
  dsm_sync_set(space, &to->slot.head, head);
  dsm_store_relaxed_u64(&to->slot.check, dsm_load_relaxed_u64(&from->slot.check));
}

dsm_status dsm__ranked_count_nodes(dsm_call *call, const dsm_sync *sync, uint64_t *count) {
  dsm_queue_tree tree;
  DSM_TRY(dsm__tree_open(call, sync, &tree));
  *count = dsm__tree_read(&tree, &tree.header->count);
  return tree.status;
}

dsm_status dsm__ranked_earliest(dsm_call *call, const dsm_sync *sync, int64_t *due_ns) {
  dsm_queue_tree tree;
  DSM_TRY(dsm__tree_open(call, sync, &tree));
  *due_ns = tree.header ? dsm__tree_earliest(&tree) : DSM_SYNC_NEVER;
  return tree.status;
}

/* All sleepers must learn of a due time, unless each of them is going to wake before it. */
dsm_status dsm__ranked_make_key(dsm_call *call, const dsm_sync *sync, dsm_sync_rank rank,
                                dsm_sync_key *key, uint32_t *waiters) {
  int64_t earliest, now = (int64_t)dsm_os_monotonic_ns();
  *key = (dsm_sync_key){rank.priority, now + rank.delay_ns, 0};
  *waiters = 1;
  if (rank.delay_ns == 0) return DSM_OK;
  DSM_TRY(dsm__ranked_earliest(call, sync, &earliest));
  *waiters = now < earliest && earliest <= key->due_ns ? 0 : DSM_SYNC_EVERYONE;
  return DSM_OK;
}

dsm_status dsm__ranked_revision(dsm_call *call, const dsm_sync *sync, uint64_t *revision) {
  dsm_queue_tree tree;
  DSM_TRY(dsm__tree_open(call, sync, &tree));
  *revision = tree.header ? dsm_load_relaxed_u64(&tree.header->revision) : 0;
  return DSM_OK;
}

/* ---- memory ---- */

static void set_note(const dsm_queue_tree *tree, uint32_t block) {
  dsm_sync_set(tree->call->space, &tree->sync->record->far_words[DSM__QUEUE_NOTE],
               block ? dsm_sync_note_make(block, 1) : 0);
}

static void set_header(const dsm_queue_tree *tree, uint32_t block) {
  dsm_sync_set(tree->call->space, &tree->sync->record->rare_words[DSM__QUEUE_TREE], block);
  DSM_CRASH_POINT("sync.queue.header");
}

static dsm_status open_or_create(dsm_call *call, const dsm_sync *sync, dsm_queue_tree *tree) {
  uint32_t block;
  DSM_TRY(dsm__tree_open(call, sync, tree));
  if (tree->header) return DSM_OK;
  DSM_TRY(dsm__queue_block_take(call, sync, 0, &block));
  dsm__tree_init(call->space, block);
  dsm_sync_block_link(call->space, sync, block, 0);
  set_header(tree, block);
  set_note(tree, 0);
  return dsm__tree_open(call, sync, tree);
}

/* Finds the node of that index, which is in the newest block or starts another. */
static dsm_status find_node(dsm_queue_tree *tree, uint64_t index, uint32_t *node) {
  const dsm_space *space = tree->call->space;
  uint32_t block = tree->block;
  uint64_t first;
  DSM_TRY(next_block(tree, &block, &first));
  if (block == 0 || index == first + DSM__NODES_PER_BLOCK) {
    uint32_t older = block;
    DSM_TRY(dsm__queue_block_take(tree->call, tree->sync, index, &block));
    dsm_sync_set(space, &nodes_of(tree, block)->first, first = index);
    dsm_sync_block_link(space, tree->sync, block, older);
    dsm_sync_block_link(space, tree->sync, tree->block, block);
    DSM_CRASH_POINT("sync.queue.nodes");
    set_note(tree, 0);
  }
  if (index - first >= DSM__NODES_PER_BLOCK)
    return dsm_sync_fail_corrupt(tree->call, tree->sync, "the queue's count of items is corrupt");
  *node = block << DSM__NODE_BITS | (uint32_t)(index - first);
  return DSM_OK;
}

static dsm_status fill_hole(dsm_queue_tree *tree, uint64_t count) {
  uint32_t last, hole = (uint32_t)dsm__tree_read(tree, &tree->header->hole);
  if (hole == 0) return tree->status;
  DSM_TRY(find_node(tree, count, &last));
  dsm_queue_node_shm *target = dsm__tree_node(tree, hole);
  if (last != hole && tree->status == DSM_OK) {
    copy_node(tree->call->space, dsm__tree_node(tree, last), target);
    mark_changed(tree, hole);
    dsm__tree_replace(tree, last, hole);
  }
  dsm__tree_write(tree, &tree->header->hole, 0);
  return dsm__tree_commit(tree);
}

static dsm_status compact(dsm_queue_tree *tree) {
  dsm_call *call = tree->call;
  const dsm_sync *sync = tree->sync;
  uint64_t first, claimed, count = dsm__tree_read(tree, &tree->header->count);
  DSM_TRY(fill_hole(tree, count));
  for (;;) {
    uint32_t block = tree->block, older;
    DSM_TRY(next_block(tree, &block, &first));
    if (block == 0) break;
    if (first < count) return DSM_OK;
    DSM_TRY(dsm_sync_block_next(call, sync, block, &older));
    set_note(tree, block);
    dsm_sync_block_link(call->space, sync, tree->block, older);
    DSM_CRASH_POINT("sync.queue.nodes");
    DSM_TRY(dsm__queue_block_release(call, sync, block));
  }
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_TAKEN], &claimed));
  if (claimed) return DSM_OK;
  set_note(tree, tree->block);
  set_header(tree, 0);
  return dsm__queue_block_release(call, sync, tree->block);
}

dsm_status dsm__ranked_compact(dsm_call *call, const dsm_sync *sync) {
  dsm_queue_tree tree;
  DSM_TRY(dsm__tree_open(call, sync, &tree));
  return tree.header ? compact(&tree) : DSM_OK;
}

/* ---- changes ---- */

/* The claim is freed after the commit, because a reaper reads claims without the lock. */
static dsm_status free_left_claim(dsm_queue_tree *tree) {
  uint64_t claim = dsm__tree_read(tree, &tree->header->left_claim);
  if (claim == 0) return tree->status;
  DSM_TRY(dsm__queue_mark_free(tree->call, tree->sync, (uint32_t)claim));
  dsm_sync_set(tree->call->space, &tree->header->left_claim, 0);
  return DSM_OK;
}

static dsm_status add(dsm_call *call, const dsm_sync *sync, dsm_ranked_item *item, uint32_t claim) {
  dsm_queue_tree tree;
  uint32_t node;
  DSM_TRY(open_or_create(call, sync, &tree));
  uint64_t count = dsm__tree_read(&tree, &tree.header->count);
  DSM_TRY(find_node(&tree, count, &node));
  uint64_t revision = mark_changed(&tree, node);
  if (item->key.serial == 0) item->key.serial = revision;
  write_node(call->space, dsm__tree_node(&tree, node), item);
  dsm__tree_insert(&tree, node);
  dsm__tree_write(&tree, &tree.header->count, count + 1);
  dsm__tree_write(&tree, &tree.header->left_claim, claim);
  if (!dsm__queue_acknowledges(sync)) { /* the tail does not count this put */
    dsm_atomic_u64 *done = &sync->record->words[DSM__QUEUE_DONE];
    dsm__tree_write(&tree, done, dsm__tree_read(&tree, done) - 1);
  }
  DSM_TRY(dsm__tree_commit(&tree));
  return free_left_claim(&tree);
}

dsm_status dsm__ranked_add(dsm_call *call, const dsm_sync *sync, dsm_ranked_item item,
                           uint32_t claim) {
  dsm_status status = add(call, sync, &item, claim);
  if (status != DSM_OK) DSM_TRY(dsm__ranked_compact(call, sync));
  return status;
}

/* Fills a free claim, and marks it as taken with the tree's commit. Its position is that of the
 * last item that has left the slots, which keeps it behind that item and before the next. */
static void move_to_claim(dsm_queue_tree *tree, const dsm_ranked_item *item, uint64_t turn,
                          dsm_sync_item *out) {
  dsm_space *space = tree->call->space;
  dsm_atomic_u64 *words = tree->sync->record->words;
  dsm_sync_claim_shm *claim = dsm__queue_claim(space, out->claim);
  uint64_t position = (dsm__tree_read(tree, &words[DSM__QUEUE_HEAD]) - 1) & DSM_SEAL_VALUE_MASK;
  out->receipt = dsm__queue_taken_state(space, dsm__tree_read(tree, &claim->state));
  dsm__queue_slot_write(space, tree->sync, dsm__queue_claim_slot(space, out->claim), position,
                        item->codec, item->bytes, item->length, false);
  claim->priority = item->key.priority;
  claim->turn = turn;
  dsm_sync_set(space, &claim->times, out->times);
  dsm__tree_write(tree, &words[DSM__QUEUE_FREE], dsm__tree_read(tree, &claim->position));
  dsm__tree_write(tree, &claim->position, position);
  dsm__tree_write(tree, &words[DSM__QUEUE_TAKEN],
                  dsm__tree_read(tree, &words[DSM__QUEUE_TAKEN]) + 1);
  dsm__tree_write(tree, &claim->state, out->receipt);
}

/* A corrupt item is removed too, so that it is reported once. */
dsm_status dsm__ranked_take(dsm_call *call, const dsm_sync *sync, int64_t now,
                            const dsm_sync_priority *bound, dsm_sync_item *out) {
  dsm_queue_tree tree;
  dsm_ranked_item item;
  DSM_TRY(dsm__tree_open(call, sync, &tree));
  uint32_t node = dsm__tree_first_due(&tree, now);
  const dsm_queue_node_shm *found = dsm__tree_node(&tree, node);
  DSM_TRY(tree.status);
  if (node == 0 || (bound && dsm_sync_priority_compare(found->key.priority, *bound) >= 0))
    return DSM_RETRY;
  dsm_status status = read_node(&tree, found, &item);
  uint64_t turn = advance_revision(&tree);
  if (status == DSM_OK) {
    memcpy(out->bytes, item.bytes, item.length);
    out->length = item.length;
    out->codec = item.codec;
    out->times = item.deliveries + 1;
    if (dsm__queue_acknowledges(sync) || item.codec == DSM_SYNC_REFERENCE) {
      DSM_TRY(dsm__queue_next_free(call, sync, &out->claim));
      move_to_claim(&tree, &item, turn, out);
    }
  }
  dsm__tree_remove(&tree, node);
  dsm__tree_write(&tree, &tree.header->count, dsm__tree_read(&tree, &tree.header->count) - 1);
  dsm__tree_write(&tree, &tree.header->hole, node);
  DSM_TRY(dsm__tree_commit(&tree));
  DSM_TRY(compact(&tree));
  return status;
}

dsm_status dsm__ranked_clear(dsm_call *call, const dsm_sync *sync) {
  dsm_queue_tree tree;
  DSM_TRY(dsm__tree_open(call, sync, &tree));
  if (!tree.header) return DSM_OK;
  dsm__tree_write(&tree, &tree.header->none.children[0], 0);
  dsm__tree_write(&tree, &tree.header->count, 0);
  DSM_TRY(dsm__tree_commit(&tree));
  return compact(&tree);
}

dsm_status dsm__ranked_recover(dsm_call *call, const dsm_sync *sync) {
  dsm_queue_tree tree;
  DSM_TRY(dsm__tree_open(call, sync, &tree));
  if (!tree.header) return DSM_OK;
  DSM_TRY(dsm__tree_undo(&tree));
  return free_left_claim(&tree);
}

/* ---- passes ---- */

static dsm_status visit_block(dsm_queue_tree *tree, dsm_ranked_pass *pass, uint32_t block,
                              uint64_t first, uint64_t *visited) {
  dsm_ranked_item item;
  const dsm_queue_nodes_shm *nodes = nodes_of(tree, block);
  if (dsm_load_relaxed_u64(&nodes->latest) <= pass->since) return DSM_OK;
  for (uint32_t i = 0; i < DSM__NODES_PER_BLOCK && first + i < pass->end; i++) {
    if (dsm_load_relaxed_u64(&nodes->revisions[i]) <= pass->since) continue;
    DSM_TRY(read_node(tree, &nodes->nodes[i], &item));
    DSM_TRY(pass->visit ? pass->visit(pass->context, first + i, &item)
                        : dsm__tree_check(tree, block << DSM__NODE_BITS | i));
    ++*visited;
  }
  return DSM_OK;
}

dsm_status dsm__ranked_walk(dsm_call *call, const dsm_sync *sync, dsm_ranked_pass *pass) {
  dsm_queue_tree tree;
  uint64_t first, visited = 0;
  DSM_TRY(dsm__tree_open(call, sync, &tree));
  if (!tree.header) return DSM_OK;
  uint64_t count = dsm__tree_read(&tree, &tree.header->count);
  if (pass->end > count) pass->end = count;
  /* The blocks that are done are skipped by their words alone. The budget covers that cost. */
  uint32_t block = tree.block;
  uint64_t budget = pass->budget + count / 256;
  for (uint64_t left = (count + DSM__NODES_PER_BLOCK - 1) / DSM__NODES_PER_BLOCK;
       left && (left - 1) * DSM__NODES_PER_BLOCK >= pass->end; left--)
    DSM_TRY(dsm_sync_block_next(call, sync, block, &block));
  for (; pass->end; pass->end = first) {
    if (visited >= budget) return DSM_RETRY;
    DSM_TRY(next_block(&tree, &block, &first));
    if (block == 0 || first >= pass->end)
      return dsm_sync_fail_corrupt(call, sync, "the queue's block chain is corrupt");
    DSM_TRY(visit_block(&tree, pass, block, first, &visited));
  }
  return tree.status;
}
