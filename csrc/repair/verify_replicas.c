/* Compares replicas and region counters with the contents of the primary. */
#include "../stripe/route.h"
#include "../stripe/summary.h"
#include "verify.h"

static uint32_t replicas_of(const dsm_verify *verify, uint16_t region) {
  uint32_t wanted =
      region < verify->region_count ? verify->regions[region].replicas : verify->route.count;
  return wanted < verify->route.count ? wanted : verify->route.count;
}

static bool compare_object(dsm_verify *verify, uint32_t replica, const dsm_key *key,
                           const dsm_header *header) {
  unsigned node = verify->route.nodes[replica];
  dsm_found found;
  if (dsm_table_find(verify->call, node, verify->stripe, key, &found) != DSM_OK)
    return dsm_verify_fault(verify);
  if (!found.offset)
    return dsm_verify_problem(verify, "a replica is missing a key", node, header->version, 0);
  /* The checksum covers the version, the shape, the key and, unless it is lazy, the value. */
  if (found.header.version != header->version || found.header.binding != header->binding ||
      found.header.shape != header->shape)
    return dsm_verify_problem(verify, "a replica has a different version", node, header->version,
                              found.header.version);
  if (!(header->flags & DSM_OBJECT_LAZY)) return true;
  uint64_t mine = dsm_load_relaxed_u64(dsm_object_value_hash(
      (dsm_object_shm *)(void *)((uintptr_t)key->bytes - header->key_offset)));
  uint64_t theirs = dsm_load_relaxed_u64(
      dsm_object_value_hash(dsm_object_at(verify->call->space, node, found.offset)));
  return mine == theirs ||
         dsm_verify_problem(verify, "a replica has a different value", node, mine, theirs);
}

static uint64_t live_at(dsm_verify *verify, uint32_t replica) {
  unsigned node = verify->route.nodes[replica];
  dsm_table table;
  uint64_t live = 0;
  if (dsm_table_read(verify->call, node, verify->stripe, &table) != DSM_OK) return 0;
  for (uint32_t i = 0; table.slots && i < table.capacity; i++)
    live += dsm_load_relaxed_u64(&table.slots[i]) > DSM_SLOT_TOMBSTONE;
  return live;
}

static bool verify_counters(dsm_verify *verify) {
  const dsm_space *space = verify->call->space;
  bool sound = true;
  for (uint32_t region = 0; region < verify->region_count; region++) {
    bool ok;
    uint64_t summary = dsm_summary_read(space, region, verify->stripe, &ok);
    uint64_t value = dsm_summary_count(summary), marks = verify->regions[region].marks;
    if (!ok || value != verify->regions[region].objects)
      sound = dsm_verify_problem(verify, "the region's object count is wrong",
                                 verify->route.nodes[0], value, verify->regions[region].objects);
    else if (marks & ~dsm_summary_marks(summary))
      sound = dsm_verify_problem(verify, "the region's summary omits an object",
                                 verify->route.nodes[0], summary, marks);
  }
  return sound;
}

bool dsm_verify_replicas(dsm_verify *verify) {
  unsigned primary = verify->route.nodes[0];
  uint64_t expected[DSM_REPLICAS_MAX] = {0};
  dsm_table table;
  bool sound = true;
  if (dsm_table_read(verify->call, primary, verify->stripe, &table) != DSM_OK) return false;
  for (uint32_t region = 0; region < verify->region_count; region++)
    verify->regions[region].marks = 0;
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    dsm_header header;
    dsm_key key;
    if (slot <= DSM_SLOT_TOMBSTONE ||
        dsm_slot_object(verify->call, primary, verify->stripe, slot, &header, &key) != DSM_OK)
      continue; /* reported with the primary's copy */
    if (header.region < verify->region_count)
      verify->regions[header.region].marks |= dsm_marks_of_object(key.hash, header.codec);
    uint32_t wanted = replicas_of(verify, header.region);
    for (uint32_t replica = 0; replica < wanted; replica++) expected[replica]++;
    for (uint32_t replica = 1; replica < wanted; replica++)
      sound &= compare_object(verify, replica, &key, &header);
  }
  for (uint32_t replica = 1; replica < verify->route.count; replica++) {
    uint64_t live = live_at(verify, replica);
    unsigned node = verify->route.nodes[replica];
    bool moving = dsm_leftovers_read(verify->call->space, verify->stripe) >> node & 1;
    if (moving ? live < expected[replica] : live != expected[replica])
      sound = dsm_verify_problem(verify, "a replica has a different number of keys", node, live,
                                 expected[replica]);
  }
  return verify_counters(verify) && sound;
}

static bool empty(const dsm_verify *verify, unsigned node) {
  const dsm_space *space = verify->call->space;
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, verify->stripe);
  const dsm_atomic_u64 *words[] = {&copy->table, &copy->used, &copy->reserved};
  for (unsigned i = 0; i < sizeof words / sizeof *words; i++)
    if (dsm_load_relaxed_u64(words[i]) != dsm_seal(0, dsm_space_locator(space, node + 1, words[i])))
      return false;
  return true;
}

static bool verify_leftover(dsm_verify *verify, unsigned node) {
  uint64_t moving = dsm_leftovers_read(verify->call->space, verify->stripe);
  bool good = dsm_verify_copy(verify, node);
  if (moving >> node & 1 || empty(verify, node)) return good;
  return dsm_verify_problem(verify, "a node outside the stripe's route holds data of the stripe",
                            node, verify->route.word, moving);
}

/* The stripe's lock does not protect a segment outside its route, which may be replaced or removed
 * during the check. A problem there counts only if the node still has that segment afterward. */
static bool leftover_corrupt(dsm_verify *verify, unsigned node) {
  uint32_t segment_number = verify->call->space->segment_numbers[node];
  dsm_verify_reporting reporting = dsm_verify_suspend_reports(verify);
  dsm_node_entry entry;
  dsm_fence_acquire();
  bool good = verify_leftover(verify, node);
  dsm_verify_resume_reports(verify, &reporting);
  dsm_fence_acquire();
  return !good && dsm_nodes_read(verify->call, node, &entry) == DSM_OK &&
         (entry.state == DSM_NODE_UP || entry.state == DSM_NODE_DRAINING) &&
         entry.segment_number == segment_number;
}

bool dsm_verify_leftovers(dsm_verify *verify) {
  const dsm_space *space = verify->call->space;
  bool sound = true;
  for (unsigned node = 0; node < space->node_count; node++) {
    if (!dsm_space_present(space, node) || dsm_route_contains(&verify->route, node) ||
        !leftover_corrupt(verify, node) || verify_leftover(verify, node))
      continue;
    if (verify->repair) dsm_repair_leftover(verify, node);
    sound = false;
  }
  return sound;
}
