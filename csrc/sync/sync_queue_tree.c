/* Implements the AVL tree of ranked items, and its undo log. */
#include "sync_queue_tree.h"

#include "../base/crash.h"

#define LEFT 0u
#define RIGHT 1u
#define HEIGHT_SHIFT 32
#define HEIGHT_MAX 44u /* of an AVL tree with a node for every id */

static dsm_status fail(dsm_queue_tree *tree) {
  if (tree->status == DSM_OK)
    tree->status =
        dsm_sync_fail_corrupt(tree->call, tree->sync, "the queue's order of items is corrupt");
  return tree->status;
}

dsm_status dsm__tree_open(dsm_call *call, const dsm_sync *sync, dsm_queue_tree *out) {
  uint64_t block;
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_TREE, &block));
  *out = (dsm_queue_tree){.call = call, .sync = sync, .block = (uint32_t)block};
  if (block > call->space->layout.sync_block_count)
    fail(out);
  else if (block)
    out->header = (dsm_queue_tree_shm *)(void *)dsm_sync_block(call->space, out->block);
  return out->status;
}

void dsm__tree_init(const dsm_space *space, uint32_t block) {
  dsm_queue_tree_shm *header = (dsm_queue_tree_shm *)(void *)dsm_sync_block(space, block);
  dsm_atomic_u64 *words[] = {&header->none.children[LEFT],
                             &header->none.children[RIGHT],
                             &header->none.parent,
                             &header->count,
                             &header->hole,
                             &header->left_claim,
                             &header->logged};
  for (size_t i = 0; i < sizeof words / sizeof *words; i++) dsm_sync_set(space, words[i], 0);
  dsm_store_relaxed_u64(&header->none.earliest, DSM_SYNC_NEVER);
  /* No change is as short as a nanosecond, so this exceeds all revisions of earlier headers. */
  dsm_store_relaxed_u64(&header->revision, dsm_os_monotonic_ns());
}

/* ---- the log ---- */

static inline uint64_t read_word(dsm_queue_tree *tree, const dsm_atomic_u64 *word) {
  bool ok;
  uint64_t value = dsm_sync_get(tree->call->space, word, &ok);
  if (DSM_UNLIKELY(!ok)) fail(tree);
  return tree->status == DSM_OK ? value : 0;
}

uint64_t dsm__tree_read(dsm_queue_tree *tree, const dsm_atomic_u64 *word) {
  return read_word(tree, word);
}

/* Returns whether the word has changed. */
static bool store(dsm_queue_tree *tree, dsm_atomic_u64 *word, uint64_t value) {
  const dsm_space *space = tree->call->space;
  dsm_queue_tree_shm *header = tree->header;
  uint64_t old = dsm_load_relaxed_u64(word);
  if (DSM_UNLIKELY(tree->logged == DSM__UNDO_MAX)) fail(tree);
  if (old == value || tree->status != DSM_OK) return false;
  dsm_sync_set(space, &header->log[tree->logged].offset,
               (uint64_t)((uint8_t *)word - space->control.base));
  dsm_store_relaxed_u64(&header->log[tree->logged].value, old);
  dsm_sync_set(space, &header->logged, ++tree->logged);
  dsm_store_release_u64(word, value);
  DSM_CRASH_POINT("sync.queue.logged");
  return true;
}

static bool store_sealed(dsm_queue_tree *tree, dsm_atomic_u64 *word, uint64_t value) {
  dsm_locator locator = dsm_space_locator(tree->call->space, DSM_CONTROL_SEGMENT, word);
  return store(tree, word, dsm_seal(value & DSM_SEAL_VALUE_MASK, locator));
}

void dsm__tree_write(dsm_queue_tree *tree, dsm_atomic_u64 *word, uint64_t value) {
  store_sealed(tree, word, value);
}

dsm_status dsm__tree_undo(dsm_queue_tree *tree) {
  dsm_call *call = tree->call;
  dsm_queue_tree_shm *header = tree->header;
  uint64_t logged, offset;
  DSM_TRY(dsm__queue_read(call, tree->sync, &header->logged, &logged));
  if (logged > DSM__UNDO_MAX) return fail(tree);
  while (logged--) {
    DSM_TRY(dsm__queue_read(call, tree->sync, &header->log[logged].offset, &offset));
    if (offset % 8 || offset >= call->space->control.bytes) return fail(tree);
    dsm_store_release_u64((dsm_atomic_u64 *)(void *)(call->space->control.base + offset),
                          dsm_load_relaxed_u64(&header->log[logged].value));
    DSM_CRASH_POINT("sync.queue.undone");
  }
  dsm_sync_set(call->space, &header->logged, tree->logged = 0);
  return DSM_OK;
}

dsm_status dsm__tree_commit(dsm_queue_tree *tree) {
  if (tree->status != DSM_OK) {
    DSM_TRY(dsm__tree_undo(tree));
    return tree->status;
  }
  dsm_sync_set(tree->call->space, &tree->header->logged, tree->logged = 0);
  DSM_CRASH_POINT("sync.queue.ordered");
  return DSM_OK;
}

/* ---- nodes ---- */

static inline dsm_queue_node_shm *at(dsm_queue_tree *tree, uint32_t node) {
  const dsm_space *space = tree->call->space;
  uint32_t block = node >> DSM__NODE_BITS, index = node & ((1u << DSM__NODE_BITS) - 1);
  if (block - 1 < space->layout.sync_block_count && index < DSM__NODES_PER_BLOCK)
    return (dsm_queue_node_shm *)(void *)dsm_sync_block(space, block) + index;
  if (node) fail(tree);
  return &tree->header->none;
}

dsm_queue_node_shm *dsm__tree_node(dsm_queue_tree *tree, uint32_t node) {
  return at(tree, node);
}

static inline uint32_t child_of(dsm_queue_tree *tree, uint32_t node, unsigned side) {
  return (uint32_t)read_word(tree, &at(tree, node)->children[side]);
}

static inline uint32_t parent_of(dsm_queue_tree *tree, uint32_t node) {
  return (uint32_t)read_word(tree, &at(tree, node)->parent);
}

static inline uint64_t height_of(dsm_queue_tree *tree, uint32_t node) {
  return node ? read_word(tree, &at(tree, node)->parent) >> HEIGHT_SHIFT : 0;
}

static inline int64_t earliest_of(dsm_queue_tree *tree, uint32_t node) {
  return (int64_t)dsm_load_relaxed_u64(&at(tree, node)->earliest);
}

static bool precedes(const dsm_sync_key *one, const dsm_sync_key *other) {
  int order = dsm_sync_priority_compare(one->priority, other->priority);
  if (order) return order < 0;
  return one->due_ns != other->due_ns ? one->due_ns < other->due_ns : one->serial < other->serial;
}

/* The values that a node's derived words should have. */
typedef struct subtree {
  uint32_t children[2];
  uint64_t heights[2], height;
  int64_t earliest;
} subtree;

static subtree measure(dsm_queue_tree *tree, uint32_t node) {
  subtree out = {.earliest = at(tree, node)->key.due_ns};
  for (unsigned side = LEFT; side <= RIGHT; side++) {
    uint32_t child = out.children[side] = child_of(tree, node, side);
    out.heights[side] = height_of(tree, child);
    if (out.heights[side] >= out.height) out.height = out.heights[side] + 1;
    if (earliest_of(tree, child) < out.earliest) out.earliest = earliest_of(tree, child);
  }
  return out;
}

static bool is_balanced(const subtree *sizes) {
  return sizes->heights[LEFT] + 1 - sizes->heights[RIGHT] <= 2;
}

/* Returns whether a derived word has changed. */
static bool describe(dsm_queue_tree *tree, uint32_t node, uint64_t height, int64_t earliest) {
  dsm_queue_node_shm *target = at(tree, node);
  bool changed = store(tree, &target->earliest, (uint64_t)earliest);
  return store_sealed(tree, &target->parent, height << HEIGHT_SHIFT | parent_of(tree, node)) ||
         changed;
}

static void refresh(dsm_queue_tree *tree, uint32_t node) {
  subtree sizes = measure(tree, node);
  describe(tree, node, sizes.height, sizes.earliest);
}

static void attach(dsm_queue_tree *tree, uint32_t parent, unsigned side, uint32_t child) {
  store_sealed(tree, &at(tree, parent)->children[side], child);
  if (child)
    store_sealed(tree, &at(tree, child)->parent, height_of(tree, child) << HEIGHT_SHIFT | parent);
}

/* Makes `other` the child of `node`'s parent, in place of `node`. */
static void supplant(dsm_queue_tree *tree, uint32_t node, uint32_t other) {
  uint32_t parent = parent_of(tree, node);
  attach(tree, parent, child_of(tree, parent, RIGHT) == node, other);
}

/* Lifts a child above its parent, and returns it. */
static uint32_t rotate(dsm_queue_tree *tree, uint32_t node, unsigned side) {
  uint32_t child = child_of(tree, node, side);
  supplant(tree, node, child);
  attach(tree, node, side, child_of(tree, child, !side));
  attach(tree, child, !side, node);
  refresh(tree, node);
  refresh(tree, child);
  return child;
}

/* Restores the invariants from `node` upward, until a subtree is unchanged. */
static void rebalance(dsm_queue_tree *tree, uint32_t node) {
  for (; node; node = parent_of(tree, node)) {
    subtree sizes = measure(tree, node);
    if (is_balanced(&sizes)) {
      if (!describe(tree, node, sizes.height, sizes.earliest)) return;
      continue;
    }
    unsigned side = sizes.heights[RIGHT] > sizes.heights[LEFT];
    subtree below = measure(tree, sizes.children[side]);
    if (below.heights[!side] > below.heights[side]) rotate(tree, sizes.children[side], !side);
    node = rotate(tree, node, side);
  }
}

/* Takes one step of a descent, which corrupt links must not make endless. */
static uint32_t descend(dsm_queue_tree *tree, uint32_t node, unsigned side, unsigned *depth) {
  if (++*depth > HEIGHT_MAX + 1) fail(tree);
  return child_of(tree, node, side);
}

int64_t dsm__tree_earliest(dsm_queue_tree *tree) {
  return earliest_of(tree, child_of(tree, 0, LEFT));
}

uint32_t dsm__tree_first_due(dsm_queue_tree *tree, int64_t now) {
  unsigned depth = 0;
  uint32_t node = child_of(tree, 0, LEFT);
  if (earliest_of(tree, node) > now) return 0;
  while (node) {
    uint32_t left = descend(tree, node, LEFT, &depth);
    if (earliest_of(tree, left) <= now)
      node = left;
    else if (at(tree, node)->key.due_ns <= now)
      return node;
    else
      node = child_of(tree, node, RIGHT);
  }
  fail(tree);
  return 0;
}

/* A node outside the tree needs no log. */
static void make_leaf(dsm_queue_tree *tree, dsm_queue_node_shm *node) {
  const dsm_space *space = tree->call->space;
  dsm_sync_set(space, &node->children[LEFT], 0);
  dsm_sync_set(space, &node->children[RIGHT], 0);
  dsm_sync_set(space, &node->parent, 1ull << HEIGHT_SHIFT);
  dsm_store_relaxed_u64(&node->earliest, (uint64_t)node->key.due_ns);
}

void dsm__tree_insert(dsm_queue_tree *tree, uint32_t node) {
  dsm_queue_node_shm *leaf = at(tree, node);
  uint32_t parent = 0;
  unsigned side = LEFT, depth = 0;
  if (tree->status != DSM_OK) return;
  make_leaf(tree, leaf);
  for (uint32_t next; (next = descend(tree, parent, side, &depth)); parent = next)
    side = !precedes(&leaf->key, &at(tree, next)->key);
  attach(tree, parent, side, node);
  rebalance(tree, parent);
}

/* The derived words are inherited, so that `rebalance` sees whether they change. */
static void inherit(dsm_queue_tree *tree, uint32_t node, uint32_t other) {
  for (unsigned side = LEFT; side <= RIGHT; side++)
    attach(tree, other, side, child_of(tree, node, side));
  supplant(tree, node, other);
  describe(tree, other, height_of(tree, node), earliest_of(tree, node));
}

void dsm__tree_replace(dsm_queue_tree *tree, uint32_t node, uint32_t replacement) {
  dsm_queue_node_shm *target = at(tree, replacement);
  if (tree->status != DSM_OK) return;
  make_leaf(tree, target);
  inherit(tree, node, replacement);
}

void dsm__tree_remove(dsm_queue_tree *tree, uint32_t node) {
  uint32_t left = child_of(tree, node, LEFT), successor = child_of(tree, node, RIGHT);
  if (left == 0 || successor == 0) {
    supplant(tree, node, left | successor);
    rebalance(tree, parent_of(tree, node));
    return;
  }
  unsigned depth = 0;
  for (uint32_t next; (next = descend(tree, successor, LEFT, &depth));) successor = next;
  uint32_t parent = parent_of(tree, successor);
  supplant(tree, successor, child_of(tree, successor, RIGHT));
  inherit(tree, node, successor);
  if (parent != node) rebalance(tree, parent);
  rebalance(tree, successor);
}

dsm_status dsm__tree_check(dsm_queue_tree *tree, uint32_t node) {
  subtree sizes = measure(tree, node);
  const dsm_sync_key *key = &at(tree, node)->key;
  uint32_t parent = parent_of(tree, node);
  bool holds = is_balanced(&sizes) && sizes.height == height_of(tree, node) &&
               sizes.earliest == earliest_of(tree, node) &&
               (child_of(tree, parent, LEFT) == node || child_of(tree, parent, RIGHT) == node);
  for (unsigned side = LEFT; side <= RIGHT; side++) {
    const dsm_sync_key *other = &at(tree, sizes.children[side])->key;
    if (sizes.children[side])
      holds &= parent_of(tree, sizes.children[side]) == node &&
               !(side == LEFT ? precedes(key, other) : precedes(other, key));
  }
  if (!holds) fail(tree);
  return tree->status;
}
