/* Reads and writes the node table, and updates this process's mappings to match it. */
#include "nodes.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "headers.h"
#include "lock.h"
#include "pin_table.h"
#include "store_file.h"

#define TABLE_SALT 0x4E4F4445ull
#define STATE_BITS 3
#define TEMPORARY_BITS 1
#define WEIGHT_BITS 16

/* A former address range of a node id. */
struct dsm_parted {
  dsm_os_segment segment;
  uint32_t node;
  uint32_t segment_number; /* 0: the range is vacant */
};

static uint64_t entry_word(unsigned node, const dsm_node_entry *entry) {
  uint64_t value = (uint64_t)entry->segment_number << (STATE_BITS + TEMPORARY_BITS + WEIGHT_BITS) |
                   (uint64_t)entry->weight << (STATE_BITS + TEMPORARY_BITS) |
                   (uint64_t)entry->temporary << STATE_BITS | (uint64_t)entry->state;
  return dsm_seal(value, TABLE_SALT + node);
}

/* Returns the entry from the table copy with the latest epoch, or 0 if no copy is valid. */
static uint64_t vote_on_entry(const dsm_space *space, unsigned node) {
  uint64_t best = 0, latest = 0;
  for (unsigned other = 0; other < space->node_count; other++) {
    bool ok;
    if (!dsm_space_present(space, other)) continue;
    const dsm_node_table_shm *copy = dsm_space_node_table_copy(space, other);
    uint64_t word = dsm_load_acquire_u64(&copy->nodes[node]);
    uint64_t epoch = dsm_load_relaxed_u64(&copy->epoch);
    dsm_unseal(word, TABLE_SALT + node, &ok);
    if (!ok || epoch < latest) continue;
    best = word;
    latest = epoch;
  }
  return best;
}

/* Restores a corrupt entry from the copies. A concurrent change of the table wins. */
static uint64_t restore(const dsm_space *space, unsigned node, uint64_t corrupt) {
  dsm_atomic_u64 *entry = &dsm_space_node_table(space)->nodes[node];
  uint64_t word = vote_on_entry(space, node);
  if (word) dsm_cas_acq_rel_u64(entry, &corrupt, word);
  DSM_CRASH_POINT("nodes.restored");
  return dsm_load_acquire_u64(entry);
}

dsm_status dsm_nodes_read(dsm_call *call, unsigned node, dsm_node_entry *out) {
  bool ok;
  uint64_t word = dsm_load_acquire_u64(&dsm_space_node_table(call->space)->nodes[node]);
  uint64_t value = dsm_unseal(word, TABLE_SALT + node, &ok);
  if (DSM_UNLIKELY(!ok))
    value = dsm_unseal(restore(call->space, node, word), TABLE_SALT + node, &ok);
  *out = (dsm_node_entry){
      .state = (dsm_node_state)(value & ((1u << STATE_BITS) - 1)),
      .weight = (uint32_t)(value >> (STATE_BITS + TEMPORARY_BITS)) & ((1u << WEIGHT_BITS) - 1),
      .segment_number = (uint32_t)(value >> (STATE_BITS + TEMPORARY_BITS + WEIGHT_BITS)),
      .temporary = value >> STATE_BITS & 1,
  };
  if (DSM_LIKELY(ok && out->state <= DSM_NODE_LEAVING)) return DSM_OK;
  return dsm_fail(call, DSM_CORRUPT, "an entry of the node table is corrupt", (int)node, -1, word,
                  0);
}

bool dsm_nodes_has_left(dsm_call *call, unsigned node) {
  dsm_node_entry entry;
  return node < DSM_NODES_MAX && dsm_nodes_read(call, node, &entry) == DSM_OK &&
         (entry.state == DSM_NODE_LEAVING || entry.state == DSM_NODE_FREE);
}

void dsm_nodes_copy(const dsm_space *space, unsigned node) {
  const dsm_node_table_shm *table = dsm_space_node_table(space);
  dsm_node_table_shm *copy = dsm_space_node_table_copy(space, node);
  for (unsigned i = 0; i < DSM_NODES_MAX; i++)
    dsm_store_relaxed_u64(&copy->nodes[i], dsm_load_relaxed_u64(&table->nodes[i]));
  dsm_store_release_u64(&copy->epoch, dsm_load_relaxed_u64(&dsm_space_control(space)->epoch));
}

/* The copies are updated after the table, so a kill can leave some at the previous epoch. */
static void copy_to_all(const dsm_space *space) {
  for (unsigned node = 0; node < space->node_count; node++) {
    if (dsm_space_present(space, node)) dsm_nodes_copy(space, node);
    DSM_CRASH_POINT("nodes.copied");
  }
}

static void raise_epoch(dsm_space *space) {
  dsm_fetch_add_relaxed_u64(&dsm_space_control(space)->epoch, 1);
  dsm_fence_seq_cst();
}

void dsm_nodes_write(dsm_space *space, unsigned node, const dsm_node_entry *entry) {
  dsm_store_release_u64(&dsm_space_node_table(space)->nodes[node], entry_word(node, entry));
  DSM_CRASH_POINT("nodes.written");
  dsm_fence_release();
  raise_epoch(space);
  DSM_CRASH_POINT("nodes.raised");
  copy_to_all(space);
}

void dsm_nodes_init(const dsm_space *space, uint32_t count) {
  dsm_node_table_shm *table = dsm_space_node_table(space);
  for (unsigned node = 0; node < DSM_NODES_MAX; node++) {
    dsm_node_entry entry = {.state = DSM_NODE_FREE};
    if (node < count)
      entry = (dsm_node_entry){
          .state = DSM_NODE_UP, .weight = DSM_NODE_WEIGHT_ONE, .segment_number = 1};
    dsm_store_relaxed_u64(&table->nodes[node], entry_word(node, &entry));
  }
}

static dsm_status verify_segment(dsm_call *call, const dsm_os_segment *segment, unsigned node,
                                 uint32_t segment_number) {
  dsm_node_shm *header = (dsm_node_shm *)(void *)segment->base;
  if (segment->bytes != call->space->layout.node_bytes)
    return dsm_fail(call, DSM_CORRUPT, "the node's segment has the wrong size", (int)node, -1,
                    segment->bytes, call->space->layout.node_bytes);
  if (!dsm_headers_node_valid(call->space, header, node) &&
      !dsm_headers_node_restore(call->space, header, node, segment_number))
    return dsm_fail(call, DSM_CORRUPT, "the node's segment does not belong to this cluster",
                    (int)node, -1, header->magic, DSM_NODE_MAGIC);
  uint32_t found = dsm_headers_segment_number_read(header, segment_number);
  if (found != segment_number) /* the table is about to change */
    return dsm_fail(call, DSM_RETRY, "the node's segment has an unexpected segment number",
                    (int)node, -1, found, segment_number);
  return DSM_OK;
}

static bool is_being_created(const dsm_os_segment *segment) {
  const dsm_node_shm *header = (const dsm_node_shm *)(const void *)segment->base;
  return dsm_load_acquire_u64((const dsm_atomic_u64 *)(const void *)&header->magic) ==
         DSM_CREATING_MAGIC;
}

/* An unlinked segment still belongs to its node until the routes and the table replace it. Opens it
 * through a participant that has it mapped. */
static dsm_status borrow_segment(dsm_call *call, const char *name, unsigned node,
                                 uint32_t segment_number, dsm_os_segment *out) {
  for (uint32_t i = 0; i < dsm_space_slots(call->space); i++) {
    dsm_os_process process;
    if (!dsm_space_living(call->space, i, &process)) continue;
    for (uint32_t nth = 0; dsm_os_segment_borrow(name, &process, nth, out) == DSM_OK; nth++) {
      if (verify_segment(call, out, node, segment_number) == DSM_OK) return DSM_OK;
      dsm_os_segment_close(out);
    }
  }
  return DSM_RETRY;
}

static dsm_status open_named(dsm_call *call, const char *name, unsigned node,
                             uint32_t segment_number, dsm_os_segment *out) {
  dsm_status status = dsm_os_segment_open(name, out);
  if (status != DSM_OK)
    return dsm_fail(call, status == DSM_NO_CLUSTER ? DSM_RETRY : status,
                    "cannot open the node's segment", (int)node, -1, 0, 0);
  status = is_being_created(out) ? dsm_fail(call, DSM_RETRY, "the node's segment is being created",
                                            (int)node, -1, 0, 0)
                                 : verify_segment(call, out, node, segment_number);
  if (status != DSM_OK) dsm_os_segment_close(out);
  return status;
}

static dsm_status open_store_file(dsm_call *call, unsigned node, uint32_t segment_number,
                                  dsm_os_segment *out) {
  DSM_TRY(dsm_store_file_open(call->space, out));
  dsm_status status = verify_segment(call, out, node, segment_number);
  if (status != DSM_OK) dsm_os_segment_close(out);
  return status;
}

static dsm_status open_segment(dsm_call *call, unsigned node, uint32_t segment_number,
                               dsm_os_segment *out) {
  char name[DSM_SEGMENT_NAME_BYTES];
  if (dsm_store_file_used(&call->space->config))
    return open_store_file(call, node, segment_number, out);
  dsm_space_segment_name(name, call->space, (int)node);
  dsm_status status = open_named(call, name, node, segment_number, out);
  if (status != DSM_RETRY) return status;
  dsm_fault fault = call->fault;
  status = borrow_segment(call, name, node, segment_number, out);
  call->fault = fault;
  return status;
}

/* Releases the mapping and descriptor of a segment that the table no longer names, unless this
 * process still uses it. A thread that validates a read of it from now on fails, because no route
 * names it. Returns true if the range is vacant. */
static bool vacate(dsm_space *space, unsigned node, dsm_os_segment *segment, uint32_t *number) {
  if (*number != 0 && dsm_load_acquire_u32(&space->retainers) == 0 &&
      !dsm_pin_holds_segment(space, node, *number) && dsm_os_segment_vacate(segment))
    *number = 0;
  return *number == 0;
}

static void vacate_parted(dsm_space *space) {
  for (uint32_t i = 0; i < space->parted_count; i++) {
    struct dsm_parted *parted = &space->parted[i];
    vacate(space, parted->node, &parted->segment, &parted->segment_number);
  }
}

/* Moves `fresh` into a vacant range of the node id, if there is one, and keeps the id's former
 * mapping otherwise. Returns false if there is no memory to record that mapping. */
static bool replace_mapping(dsm_space *space, unsigned node, dsm_os_segment *fresh) {
  dsm_os_segment *former = &space->nodes[node];
  uint32_t *number = &space->segment_numbers[node], i = 0;
  if (!former->base || (vacate(space, node, former, number) && dsm_os_segment_move(fresh, former)))
    return true;
  for (; i < space->parted_count; i++) {
    const struct dsm_parted *spare = &space->parted[i];
    if (spare->node == node && spare->segment_number == 0 &&
        dsm_os_segment_move(fresh, &spare->segment))
      break;
  }
  if (i == space->parted_count) {
    struct dsm_parted *larger = realloc(space->parted, (i + 1) * sizeof *larger);
    if (!larger) return false;
    space->parted = larger;
    space->parted_count++;
  }
  space->parted[i] = (struct dsm_parted){*former, node, *number};
  return true;
}

static void present_set(dsm_space *space, unsigned node, bool present) {
  uint64_t bit = 1ull << node, old = dsm_load_relaxed_u64(&space->nodes_present);
  dsm_store_release_u64(&space->nodes_present, present ? old | bit : old & ~bit);
}

static void missed_set(dsm_space *space, unsigned node, bool missed) {
  uint64_t bit = 1ull << node, old = dsm_load_relaxed_u64(&space->nodes_missed);
  if (missed != !!(old & bit)) dsm_store_release_u64(&space->nodes_missed, old ^ bit);
}

static dsm_status follow_node(dsm_call *call, unsigned node) {
  dsm_space *space = call->space;
  dsm_node_entry entry;
  dsm_status status = dsm_nodes_read(call, node, &entry);
  bool wanted =
      status == DSM_OK && (entry.state == DSM_NODE_UP || entry.state == DSM_NODE_DRAINING);
  dsm_os_segment *segment = &space->nodes[node];
  bool mapped = segment->base && space->segment_numbers[node] == entry.segment_number;
  if (!wanted || mapped) {
    present_set(space, node, wanted);
    if (status == DSM_OK && entry.state == DSM_NODE_FREE && segment->base)
      vacate(space, node, segment, &space->segment_numbers[node]);
    return status;
  }
  /* A thread that uses the node before this function returns has an outdated epoch, and retries. */
  present_set(space, node, false);
  dsm_os_segment fresh = {.handle = -1};
  DSM_TRY(open_segment(call, node, entry.segment_number, &fresh));
  if (!replace_mapping(space, node, &fresh)) {
    dsm_os_segment_close(&fresh);
    return dsm_fail(call, DSM_OS, "no memory for a mapping", (int)node, -1, 0, 0);
  }
  *segment = fresh;
  space->segment_numbers[node] = entry.segment_number;
  if (space->node_count <= node) space->node_count = node + 1;
  present_set(space, node, true);
  return DSM_OK;
}

static dsm_status follow(dsm_call *call) {
  dsm_space *space = call->space;
  const dsm_atomic_u64 *epoch = &dsm_space_control(space)->epoch;
  vacate_parted(space);
  for (;;) {
    dsm_status first = DSM_OK;
    uint64_t target = dsm_load_acquire_u64(epoch);
    dsm_fault fault = call->fault;
    for (unsigned node = 0; node < DSM_NODES_MAX; node++) {
      dsm_status status = follow_node(call, node);
      missed_set(space, node, status == DSM_OS);
      if (status == DSM_OK || first != DSM_OK) continue;
      first = status;
      fault = call->fault;
    }
    call->fault = fault;
    dsm_fence_acquire();
    /* A node may have left while its segment was being opened. */
    if (dsm_load_acquire_u64(epoch) != target) continue;
    dsm_store_release_u64(&space->epoch, target);
    return first;
  }
}

dsm_status dsm_nodes_follow(dsm_call *call) {
  dsm_space *space = call->space;
  uint32_t unclaimed = 0;
  while (!dsm_cas_acq_rel_u32(&space->following, &unclaimed, 1)) {
    unclaimed = 0;
    dsm_os_yield();
  }
  dsm_status status = follow(call);
  dsm_store_release_u32(&space->following, 0);
  return status;
}

static const dsm_os_segment *segment_with(const dsm_space *space, const uint8_t *place) {
  for (uint32_t i = 0; i < DSM_NODES_MAX + space->parted_count; i++) {
    const dsm_os_segment *segment =
        i < DSM_NODES_MAX ? &space->nodes[i] : &space->parted[i - DSM_NODES_MAX].segment;
    if (segment->base && place >= segment->base && place < segment->base + segment->bytes)
      return segment;
  }
  return NULL;
}

dsm_status dsm_nodes_private(dsm_space *space, const uint8_t *bytes, uint64_t count,
                             uint8_t **out) {
  uint32_t unclaimed = 0;
  if (!dsm_cas_acq_rel_u32(&space->following, &unclaimed, 1)) return DSM_RETRY;
  const dsm_os_segment *segment = segment_with(space, bytes);
  dsm_status status =
      segment ? dsm_os_private_open(segment, (uint64_t)(bytes - segment->base), count, out)
              : DSM_OS;
  dsm_store_release_u32(&space->following, 0);
  return status;
}

void dsm_nodes_retain(dsm_space *space) {
  dsm_fetch_add_relaxed_u32(&space->retainers, 1);
  dsm_fence_seq_cst();
}

void dsm_nodes_release(dsm_space *space) {
  dsm_call call = dsm_call_make(space, 0);
  dsm_fence_seq_cst();
  dsm_fetch_add_relaxed_u32(&space->retainers, UINT32_MAX);
  dsm_nodes_follow(&call);
}

void dsm_nodes_forked(dsm_space *space) {
  dsm_store_relaxed_u32(&space->retainers, 0);
  dsm_store_relaxed_u32(&space->following, 0);
}

void dsm_nodes_close(dsm_space *space) {
  for (unsigned node = 0; node < DSM_NODES_MAX; node++) dsm_os_segment_close(&space->nodes[node]);
  for (uint32_t i = 0; i < space->parted_count; i++)
    dsm_os_segment_close(&space->parted[i].segment);
  free(space->parted);
  space->parted = NULL;
  space->parted_count = 0;
}

dsm_status dsm_registry_take(dsm_call *call) {
  bool must_repair;
  dsm_lock_shm *lock = &dsm_space_control(call->space)->registry;
  DSM_TRY(dsm_lock_take(call, lock, &must_repair));
  /* Every change under this lock commits with one store. Only the node table's epoch may be
   * unfinished, and an extra increment is harmless. */
  if (must_repair) {
    raise_epoch(call->space);
    dsm_lock_repaired(lock, DSM_OK);
  }
  return DSM_OK;
}

void dsm_registry_drop(dsm_call *call) {
  dsm_lock_drop(&dsm_space_control(call->space)->registry);
}
