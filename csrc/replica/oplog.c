/* Writes and reads the records of a log. */
#include "oplog.h"

#include "../base/crash.h"
#include "../stripe/fetch.h"
#include "clock.h"

#define CHECK_SEED 0x4C4F47ull
#define CHECKED offsetof(dsm_op_shm, stamp)
#define TAIL DSM_SYNC_REPLICA_TAIL

static uint64_t check_of(const dsm_op_shm *slot, uint64_t position, unsigned log) {
  uint64_t bytes = (uint64_t)slot->key_bytes + slot->value_bytes;
  if (bytes > DSM_OP_BYTES) bytes = DSM_OP_BYTES;
  return dsm_hash64((const uint8_t *)slot + CHECKED, offsetof(dsm_op_shm, bytes) - CHECKED + bytes,
                    CHECK_SEED + (position << 3 | log));
}

dsm_status dsm_oplog_tail(dsm_call *call, const dsm_oplog *log, uint64_t *tail) {
  bool ok;
  *tail = dsm_sync_get(call->space, &log->sync.record->far_words[TAIL], &ok);
  return DSM_LIKELY(ok)
             ? DSM_OK
             : dsm_sync_fail_corrupt(call, &log->sync, "the tail of a replication log is corrupt");
}

/* The payload number, sums, key and value are contiguous. `key_bytes` counts the first three. */
static void fill(dsm_op_shm *slot, const dsm_op *record) {
  uint8_t *to = slot->bytes;
  if (record->flags & DSM_OP_ELSEWHERE) {
    memcpy(to, &record->payload, sizeof record->payload);
    to += sizeof record->payload;
  }
  if (record->flags & DSM_OP_COUNTED) {
    memcpy(to, record->sums, sizeof record->sums);
    to += sizeof record->sums;
  }
  memcpy(to, record->key.bytes, record->key.length);
  to += record->key.length;
  slot->key_bytes = (uint16_t)(to - slot->bytes);
  slot->value_bytes = (uint16_t)record->value.length;
  for (uint32_t i = 0; i < record->value.part_count; i++) {
    memcpy(to, record->value.parts[i].bytes, record->value.parts[i].length);
    to += record->value.parts[i].length;
  }
}

void dsm_oplog_announce(const dsm_group *group, unsigned log, uint64_t tail, uint64_t payload) {
  dsm_store_release_u64(&dsm_oplog_slot(group, log, tail)->payload, payload);
}

dsm_status dsm_oplog_write(dsm_call *call, const dsm_group *group, unsigned log, dsm_op *record) {
  const dsm_oplog *place = &group->logs[log];
  DSM_TRY(dsm_oplog_tail(call, place, &record->position));
  dsm_op_shm *slot = dsm_oplog_slot(group, log, record->position);
  record->stamp = dsm_clock_draw(call->space) | log;
  record->written_ns = dsm_os_monotonic_ns();
  record->log = (uint8_t)log;
  dsm_store_relaxed_u64(&slot->awaited, dsm_op_is_awaited(group, record) ? record->stamp : 0);
  dsm_store_release_u64(&slot->outcome, 0);
  slot->stamp = record->stamp;
  slot->written_ns = record->written_ns;
  memcpy(slot->seen, record->seen, sizeof slot->seen);
  slot->argument = record->argument;
  slot->key_kind = record->key.kind;
  slot->codec = record->value.codec;
  slot->operation = record->operation;
  slot->home_flags = (uint8_t)(record->home << 4 | record->flags);
  fill(slot, record);
  slot->check = check_of(slot, record->position, log);
  DSM_CRASH_POINT("log.filled");
  dsm_sync_set(call->space, &place->sync.record->far_words[TAIL], record->position + 1);
  DSM_CRASH_POINT("log.written");
  /* The followers have read the next slot, so another CPU has its lines. */
  const uint8_t *next = (const uint8_t *)dsm_oplog_slot(group, log, record->position + 1);
  for (size_t at = 0; at < sizeof *slot; at += DSM_LINE_BYTES) dsm_fetch_for_write(next + at);
  return DSM_OK;
}

dsm_status dsm_oplog_read(const dsm_group *group, unsigned log, uint64_t position, dsm_op *out) {
  const dsm_op_shm *slot = dsm_oplog_slot(group, log, position), *copy = &out->copy;
  dsm_copy_out(&out->copy, slot, sizeof *slot);
  if (copy->check != check_of(copy, position, log) || dsm_stamp_log(copy->stamp) != log)
    return DSM_RETRY;
  out->stamp = copy->stamp;
  out->written_ns = copy->written_ns;
  out->argument = copy->argument;
  memcpy(out->seen, copy->seen, sizeof out->seen);
  out->position = position;
  out->operation = copy->operation;
  out->home = copy->home_flags >> 4;
  out->flags = copy->home_flags & 15;
  out->log = (uint8_t)log;
  const uint8_t *from = copy->bytes;
  uint32_t before_sums = out->flags & DSM_OP_ELSEWHERE ? sizeof out->payload : 0;
  uint32_t before_key =
      before_sums + (out->flags & DSM_OP_COUNTED ? (uint32_t)sizeof out->sums : 0);
  if (out->home >= DSM_GROUP_SIZE_MAX || copy->key_bytes + copy->value_bytes > DSM_OP_BYTES ||
      copy->key_bytes < before_key)
    return DSM_RETRY;
  if (before_sums) memcpy(&out->payload, from, sizeof out->payload);
  if (out->flags & DSM_OP_COUNTED) memcpy(out->sums, from + before_sums, sizeof out->sums);
  out->key = (dsm_key){
      .bytes = from + before_key, .length = copy->key_bytes - before_key, .kind = copy->key_kind};
  out->parts = out->own_parts;
  out->parts[0] = (dsm_part){from + copy->key_bytes, copy->value_bytes};
  out->value = (dsm_value){out->parts, 1, copy->codec, copy->value_bytes};
  return DSM_OK;
}
