/* Stores, finds and removes payloads. */
#include "payload.h"

#include <stdlib.h>

#include "../mem/pin.h"

#define HEAD_BYTES (sizeof(uint64_t) + DSM_GROUP_SIZE_MAX * sizeof(int64_t))

static dsm_key key_of(const dsm_space *space, const dsm_group *group, const uint64_t *number) {
  dsm_key key = {number, sizeof *number, DSM_KEY_BYTES, group->payloads, 0};
  key.hash = dsm_key_hash(space, key.bytes, key.length, key.kind, key.region);
  return key;
}

dsm_status dsm_payload_put(dsm_call *call, const dsm_group *group, const dsm_op *record) {
  dsm_key key = key_of(call->space, group, &record->payload);
  dsm_condition any = {group->replication_factor, DSM_ANY_VERSION};
  uint64_t key_bytes = record->key.length, version;
  uint32_t count = 3 + record->value.part_count;
  dsm_part *parts = malloc(count * sizeof *parts);
  if (!parts) return dsm_fail(call, DSM_OS, "no memory for a log record", -1, -1, count, 0);
  parts[0] = (dsm_part){&key_bytes, sizeof key_bytes};
  parts[1] = (dsm_part){record->sums, sizeof record->sums};
  parts[2] = (dsm_part){record->key.bytes, key_bytes};
  for (uint32_t i = 3; i < count; i++) parts[i] = record->parts[i - 3];
  dsm_value value = {parts, count, record->value.codec,
                     HEAD_BYTES + key_bytes + record->value.length};
  dsm_status status = dsm_put(call, &key, &value, any, &version);
  free(parts);
  return status;
}

dsm_status dsm_payload_put_in_reserve(dsm_call *call, const dsm_group *group,
                                      const dsm_op *record) {
  call->uses_reserve = true;
  dsm_status status = dsm_payload_put(call, group, record);
  call->uses_reserve = false;
  return status;
}

/* Pins the payload in place or copies it. The bytes stay valid until they are released. */
static dsm_status hold(dsm_call *call, const dsm_key *key, dsm_payload *held,
                       const uint8_t **bytes) {
  dsm_status status = dsm_read_begin(call, key, &held->read);
  for (int tries = 0; status == DSM_OK && tries < 64; tries++) {
    status = dsm_read_pin(call, &held->read);
    if (status == DSM_OK) status = dsm_read_verify(call, &held->read);
    if (status == DSM_OK) {
      *bytes = dsm_read_value(call->space, &held->read);
      return DSM_OK;
    }
    dsm_read_unpin(call->space, &held->read);
    if (status == DSM_USAGE || status == DSM_TOO_MANY) {
      held->copy = malloc(held->read.header.value_bytes + 1);
      if (!held->copy) return dsm_fail(call, DSM_OS, "no memory for a log record", -1, -1, 0, 0);
      *bytes = held->copy;
      status = dsm_read_copy(call, &held->read, held->copy);
      if (status == DSM_OK) return DSM_OK;
      free(held->copy);
      held->copy = NULL;
    }
    if (status != DSM_RETRY && status != DSM_CORRUPT) return status;
    status = status == DSM_RETRY ? dsm_read_begin(call, key, &held->read)
                                 : dsm_read_again(call, key, &held->read);
  }
  return status == DSM_OK ? DSM_LOCK_TIMEOUT : status;
}

static const dsm_value *is_gone(void *status, const dsm_present *object) {
  *(dsm_status *)status = object ? DSM_LOCK_TIMEOUT : DSM_NOT_FOUND;
  return NULL;
}

dsm_status dsm_payload_get(dsm_call *call, const dsm_group *group, dsm_op *record,
                           dsm_payload *held) {
  dsm_key key = key_of(call->space, group, &record->payload);
  const uint8_t *bytes = NULL;
  uint64_t key_bytes;
  held->copy = NULL;
  held->read.pin = DSM_PIN_NONE;
  dsm_status status = hold(call, &key, held, &bytes);
  /* The loss is final only if a repair of the stripe confirms it. */
  if (status == DSM_NO_REPLICAS) {
    DSM_TRY(dsm_put_decided(call, &key, group->replication_factor, is_gone, &status));
    return dsm_fail(call, status, "the payload of a log record is unreadable", -1, -1, 0, 0);
  }
  DSM_TRY(status);
  uint64_t length = held->read.header.value_bytes;
  memcpy(&key_bytes, bytes, sizeof key_bytes);
  if (length < HEAD_BYTES || key_bytes > length - HEAD_BYTES) {
    dsm_payload_release(call, held);
    return dsm_fail(call, DSM_CORRUPT, "the payload of a log record is unreadable", -1, -1,
                    key_bytes, length);
  }
  memcpy(record->sums, bytes + sizeof key_bytes, sizeof record->sums);
  record->key = (dsm_key){
      .bytes = bytes + HEAD_BYTES, .length = (uint32_t)key_bytes, .kind = record->key.kind};
  record->parts = record->own_parts;
  record->parts[0] = (dsm_part){bytes + HEAD_BYTES + key_bytes, length - HEAD_BYTES - key_bytes};
  record->value = (dsm_value){record->parts, 1, record->value.codec, record->parts[0].length};
  return DSM_OK;
}

void dsm_payload_release(dsm_call *call, dsm_payload *held) {
  dsm_read_unpin(call->space, &held->read);
  free(held->copy);
  held->copy = NULL;
}

uint64_t dsm_payload_bytes(dsm_call *call, const dsm_group *group, uint64_t number) {
  dsm_key key = key_of(call->space, group, &number);
  dsm_read read;
  return dsm_read_begin(call, &key, &read) == DSM_OK ? read.header.value_bytes : 0;
}

dsm_status dsm_payload_drop(dsm_call *call, const dsm_group *group, uint64_t number) {
  dsm_key key = key_of(call->space, group, &number);
  dsm_condition any = {group->replication_factor, DSM_ANY_VERSION};
  uint64_t version;
  dsm_status status = dsm_delete(call, &key, any, &version);
  return status == DSM_NOT_FOUND ? DSM_OK : status;
}
