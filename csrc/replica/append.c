/* Checks for log space and validates a record before it is written. */
#include "append.h"

#include "../mem/eviction.h"
#include "../base/crash.h"
#include "../mem/arena.h"
#include "../stripe/new_object.h"
#include "clock.h"
#include "merge.h"
#include "outcome.h"
#include "payload.h"
#include "prepared.h"
#include "apply.h"
#include "reserve.h"

#define CHECK_EVERY 64u
#define CREDIT_BYTES_MAX (32u << 20)
#define MERGED_BYTES 256u /* upper bound on a replica's metadata per value */

/* Finds the position that all replicas that still follow the log have reached. */
dsm_status dsm_oplog_slowest(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail,
                             uint64_t *position, unsigned *slowest_replica) {
  *position = tail;
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    uint64_t at;
    DSM_TRY(dsm_replica_position(call, group, replica, log, &at));
    if (at == DSM_POSITION_LOST || at >= *position) continue;
    *position = at;
    *slowest_replica = replica;
  }
  return DSM_OK;
}

/* The last known slowest position is cached next to the tail, so most changes read only one
 * word. */
dsm_status dsm_oplog_has_space(dsm_call *call, const dsm_group *group, unsigned log,
                               uint64_t tail) {
  dsm_atomic_u64 *known = &group->logs[log].sync.record->far_words[DSM_SYNC_REPLICA_APPLIED];
  uint64_t position;
  unsigned slowest_replica;
  if (DSM_LIKELY(tail - dsm_load_relaxed_u64(known) < DSM_OPLOG_SLOTS)) return DSM_OK;
  DSM_TRY(dsm_oplog_slowest(call, group, log, tail, &position, &slowest_replica));
  dsm_store_relaxed_u64(known, position);
  return tail - position < DSM_OPLOG_SLOTS ? DSM_OK : DSM_RETRY;
}

/* Estimates the memory that all replicas need for the records that one of them has not applied.
 * *unapplied is the part of it that is not allocated yet. */
static uint64_t backlog_bytes(dsm_call *call, const dsm_group *group, uint64_t *unapplied) {
  uint64_t bytes = 0, tail, position, positions[DSM_GROUP_SIZE_MAX];
  unsigned slowest_replica;
  *unapplied = 0;
  for (unsigned log = 0; log < group->log_count; log++) {
    if (dsm_oplog_tail(call, &group->logs[log], &tail) != DSM_OK ||
        dsm_oplog_slowest(call, group, log, tail, &position, &slowest_replica) != DSM_OK)
      continue;
    for (unsigned replica = 0; replica < group->replica_count; replica++)
      if (dsm_replica_position(call, group, replica, log, &positions[replica]) != DSM_OK)
        positions[replica] = DSM_POSITION_LOST;
    for (; position < tail && tail - position <= DSM_OPLOG_SLOTS; position++) {
      uint64_t payload = dsm_load_relaxed_u64(&dsm_oplog_slot(group, log, position)->payload);
      uint64_t each = MERGED_BYTES + (payload ? dsm_payload_bytes(call, group, payload) : 0);
      bytes += each;
      for (unsigned replica = 0; replica < group->replica_count; replica++)
        if (positions[replica] <= position) *unapplied += each * group->replication_factor;
    }
  }
  return bytes * group->replica_count * group->replication_factor;
}

/* The state of the arenas before a record is appended. */
typedef struct arenas {
  uint64_t free_bytes; /* backed by memory, in all of them */
  uint64_t surplus;    /* beyond the record and the reserve, if all were as full as the fullest */
  uint64_t used;       /* in the fullest */
  int fullest;
} arenas;

/* Checks that the kernel and the arenas together have `bytes` plus a reserve, and that the segments
 * have space for the records that lagging replicas must still apply. These checks are slow, so half
 * of the remaining memory is used as credit before the next one. The other half is a margin,
 * because writers of different logs may overwrite each other's credit. */
static dsm_status has_backing(dsm_call *call, const dsm_group *group, uint64_t bytes,
                              uint64_t spare, const arenas *nodes) {
  dsm_atomic_u64 *credit = dsm_group_credit(group);
  uint64_t left = dsm_load_relaxed_u64(credit);
  if (DSM_LIKELY(bytes <= left && left <= CREDIT_BYTES_MAX)) {
    dsm_store_relaxed_u64(credit, left - bytes);
    return DSM_OK;
  }
  uint64_t unapplied;
  spare += backlog_bytes(call, group, &unapplied);
  uint64_t available = dsm_os_available_bytes() / 2 + nodes->free_bytes / 2;
  uint64_t wanted = (bytes + spare) / 2;
  uint64_t surplus = nodes->surplus < unapplied ? 0 : (nodes->surplus - unapplied) / 2;
  left = available < wanted ? 0 : available - wanted;
  if (left > surplus) left = surplus;
  dsm_store_relaxed_u64(credit, left < CREDIT_BYTES_MAX ? left : CREDIT_BYTES_MAX);
  if (available >= wanted && nodes->surplus < unapplied)
    return dsm_fail(call, DSM_STORE_FULL, "the store is full", nodes->fullest, -1,
                    bytes + unapplied, nodes->used);
  return available < wanted
             ? dsm_fail(call, DSM_STORE_FULL, "the store is full", 0, -1, bytes + spare, 0)
             : DSM_OK;
}

/* Whether the record stores a value, as opposed to only deleting. Counts a transaction's writes. */
static bool stores_value(const dsm_op *record, uint64_t *writes) {
  bool stores = record->operation != DSM_OP_DELETE && record->operation != DSM_OP_TRANSACTION;
  uint64_t at = 0;
  dsm_op write;
  *writes = 0;
  while (record->operation == DSM_OP_TRANSACTION && dsm_prepared_next(record, &at, &write)) {
    ++*writes;
    stores |= write.operation != DSM_OP_DELETE;
  }
  return stores;
}

/* Checks that every node has space for the value in all replicas, plus a reserve. Logged records
 * must be applicable, and so must the deletions that free space. The check runs for every large
 * value. It runs for small ones occasionally, or always while there is no credit. */
static dsm_status has_memory(dsm_call *call, const dsm_group *group, uint64_t tail,
                             uint64_t waiting, const dsm_op *record) {
  const dsm_space *space = call->space;
  dsm_atomic_u64 *credit = dsm_group_credit(group);
  uint64_t writes, least = UINT64_MAX, count = 0;
  arenas nodes = {0};
  if (!stores_value(record, &writes) ||
      (dsm_op_fits(record) && tail % CHECK_EVERY != 0 && dsm_load_relaxed_u64(credit)))
    return DSM_OK;
  uint64_t bytes_more = writes * MERGED_BYTES; /* each becomes an object */
  uint64_t copies = group->replica_count + 1u, spare = dsm_reserve_bytes(space) + waiting * copies;
  uint64_t wanted = spare + copies * (record->value.length + bytes_more + DSM_ARENA_PAGE_BYTES);
  for (unsigned node = 0; node < space->node_count; node++) {
    dsm_arena_usage usage;
    if (!dsm_space_present(space, node) || dsm_arena_usage_read(call, node, &usage) != DSM_OK)
      continue;
    uint64_t bytes = (usage.free_pages + usage.unbacked_pages) * DSM_ARENA_PAGE_BYTES;
    if (DSM_UNLIKELY(bytes < wanted)) {
      dsm_store_relaxed_u64(credit, 0);
      return dsm_fail(call, DSM_STORE_FULL, "the store is full", (int)node, -1, wanted,
                      usage.total_pages * DSM_ARENA_PAGE_BYTES - bytes);
    }
    nodes.free_bytes += usage.free_pages * DSM_ARENA_PAGE_BYTES;
    count++;
    if (bytes >= least) continue;
    least = bytes;
    nodes.fullest = (int)node;
    nodes.used = usage.total_pages * DSM_ARENA_PAGE_BYTES - bytes;
  }
  nodes.surplus = count ? (least - wanted) * count : UINT64_MAX;
  uint64_t each = record->key.length + record->value.length + bytes_more + MERGED_BYTES;
  if (dsm_op_fits(record)) each *= CHECK_EVERY;
  return has_backing(call, group, each * copies * group->replication_factor, spare, &nodes);
}

/* Checks that the record can become an object in every replica. A logged record must be applied, so
 * one that a replica would reject is rejected here. */
static dsm_status can_be_applied(dsm_call *call, const dsm_group *group, const dsm_op *record) {
  uint64_t writes = group->conflict == DSM_CONFLICT_SIBLINGS ? group->replica_count : 1;
  dsm_value largest = {.length = writes * (record->value.length + MERGED_BYTES)};
  dsm_new_object object;
  if (record->operation == DSM_OP_DELETE) return DSM_OK;
  return dsm_new_object_make(call, &record->key, &largest, &object);
}

/* Builds the fallback that a slot holds for a long record: its keys without values, if they fit. */
static void outline(const dsm_op *record, dsm_op *out) {
  uint64_t length = 0, at = 0;
  dsm_op write;
  *out = *record;
  while (record->operation == DSM_OP_TRANSACTION && dsm_prepared_next(record, &at, &write)) {
    dsm_write_shm head = {write.key.length, write.key.kind, DSM_CODEC_LOST, write.operation, 0, 0};
    uint8_t *to = out->copy.bytes + length;
    length += sizeof head + head.key_bytes;
    if (length > DSM_OP_BYTES) break;
    memcpy(to, &head, sizeof head);
    memcpy(to + sizeof head, write.key.bytes, head.key_bytes);
  }
  out->own_parts[0] = (dsm_part){out->copy.bytes, length};
  out->value = (dsm_value){out->own_parts, 1, record->value.codec, length};
  if (dsm_op_fits(out))
    out->flags |= DSM_OP_OUTLINED;
  else
    out->value.length = out->value.part_count = out->key.length = 0;
}

dsm_status dsm_oplog_append(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail,
                            dsm_op *record) {
  DSM_TRY(dsm_slot_vacate(call, group, log, tail));
  if (DSM_LIKELY(dsm_op_fits(record)))
    return dsm_prepared_overwrite(call, group, log, tail, record);
  record->flags |= DSM_OP_ELSEWHERE;
  record->payload = dsm_clock_draw(call->space);
  dsm_oplog_announce(group, log, tail, record->payload);
  DSM_CRASH_POINT("submit.announced");
  uint64_t writes;
  dsm_status status = dsm_payload_put(call, group, record);
  if (status == DSM_STORE_FULL && !stores_value(record, &writes))
    status = dsm_payload_put_in_reserve(call, group, record);
  DSM_TRY(status);
  dsm_op brief;
  outline(record, &brief);
  DSM_TRY(dsm_prepared_overwrite(call, group, log, tail, &brief));
  record->stamp = brief.stamp;
  record->position = brief.position;
  record->log = brief.log;
  return DSM_OK;
}

dsm_status dsm_op_acceptable(dsm_call *call, const dsm_group *group, uint64_t tail,
                             uint64_t waiting, const dsm_op *record) {
  DSM_TRY(can_be_applied(call, group, record));
  dsm_status status = has_memory(call, group, tail, waiting, record);
  for (unsigned attempt = 0; status == DSM_STORE_FULL; attempt++) {
    /* The fault names a node only if its segment, rather than the kernel, lacks the space. */
    const dsm_fault *fault = &call->fault;
    int node = fault->right ? fault->node : -1;
    uint64_t bytes = fault->left / 2, present = node < 0 ? dsm_os_available_bytes() : 0;
    DSM_TRY(dsm_evict_memory(call, node, bytes > present ? bytes - present : 0, attempt));
    status = has_memory(call, group, tail, waiting, record);
  }
  return status;
}
