/* Prepares and writes new objects. */
#include "new_object.h"

#include "../base/crash.h"

dsm_status dsm_new_object_make(dsm_call *call, const dsm_key *key, const dsm_value *value,
                               dsm_new_object *out) {
  if (key->length > DSM_KEY_BYTES_MAX)
    return dsm_fail(call, DSM_KEY_TOO_LONG, "the key is too long", -1, -1, key->length,
                    DSM_KEY_BYTES_MAX);
  uint64_t capacity = call->space->layout.node_bytes - call->space->layout.data;
  if (value->length >= DSM_VALUE_BYTES_MAX || value->length + key->length + 192 > capacity)
    return dsm_fail(call, DSM_STORE_FULL, "the value is larger than a node's segment", -1, -1,
                    value->length, capacity);
  *out = (dsm_new_object){.flags = value->length >= DSM_LAZY_BYTES_MIN ? DSM_OBJECT_LAZY : 0};
  if (out->flags || sizeof(dsm_object_shm) + key->length + value->length > DSM_SLAB_BYTES_MAX)
    out->flags |= DSM_OBJECT_ALIGNED;
  out->shape = value->length | (uint64_t)value->codec << 40 | (uint64_t)out->flags << 48 |
               (uint64_t)key->kind << 56;
  out->binding = (uint64_t)key->region << 16 | key->length;
  dsm_header header;
  dsm_header_decode(&header, 1, out->shape, out->binding);
  out->key_offset = header.key_offset;
  out->value_offset = header.value_offset;
  out->bytes = header.value_offset + value->length;
  if (!(out->flags & DSM_OBJECT_LAZY) && value->part_count == 1)
    out->value_hash = dsm_value_hash(value->parts[0].bytes, value->length);
  return DSM_OK;
}

void dsm_new_object_write(dsm_new_object *new_object, const dsm_key *key, const dsm_value *value,
                          uint64_t version, dsm_object_shm *object) {
  uint8_t *bytes = (uint8_t *)object;
  /* A stale reader that sees any byte of this object must also see the generation that freed the
   * memory. */
  dsm_fence_release();
  dsm_store_relaxed_u64(&object->version, 0);
  DSM_CRASH_POINT("new_object.begun");
  dsm_copy_in(bytes + new_object->key_offset, key->bytes, key->length);
  uint64_t at = new_object->value_offset;
  for (uint32_t i = 0; i < value->part_count; i++) {
    dsm_copy_value(bytes + at, value->parts[i].bytes, value->parts[i].length);
    at += value->parts[i].length;
    DSM_CRASH_POINT("new_object.part");
  }
  bool lazy = new_object->flags & DSM_OBJECT_LAZY;
  if (!lazy && new_object->value_hash == 0)
    new_object->value_hash = dsm_value_hash(bytes + new_object->value_offset, value->length);
  uint64_t checksum = dsm_object_checksum(version, new_object->shape, new_object->binding,
                                          key->hash, lazy ? 0 : new_object->value_hash);
  if (lazy) dsm_store_relaxed_u64(dsm_object_value_hash(object), 0);
  dsm_store_relaxed_u64(&object->shape, new_object->shape);
  dsm_store_relaxed_u64(&object->binding, checksum << 32 | new_object->binding);
}

dsm_new_object dsm_new_object_of(const dsm_header *header) {
  return (dsm_new_object){.bytes = header->value_offset + header->value_bytes,
                          .shape = header->shape,
                          .binding = header->binding,
                          .value_offset = header->value_offset,
                          .key_offset = header->key_offset,
                          .flags = header->flags};
}

void dsm_new_object_copy(const dsm_new_object *new_object, const dsm_object_shm *source,
                         dsm_object_shm *object) {
  dsm_fence_release(); /* as above */
  dsm_store_relaxed_u64(&object->version, 0);
  DSM_CRASH_POINT("new_object.begun");
  uint64_t skipped = sizeof object->version;
  dsm_copy_value((uint8_t *)object + skipped, (const uint8_t *)source + skipped,
                 new_object->bytes - skipped);
  DSM_CRASH_POINT("new_object.copied");
}
