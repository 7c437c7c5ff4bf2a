/* The lock-free read path. */
#include "read.h"

#include "../base/crash.h"
#include "../mem/nodes.h"
#include "../mem/pin.h"
#include "../stripe/route.h"

#define RETRIES_BEFORE_YIELD 256
#define HUGE_TARGET_BYTES (4u << 20) /* page faults would take longer than the copy */

dsm_status dsm_read_begin(dsm_call *call, const dsm_key *key, dsm_read *out) {
  const dsm_space *space = call->space;
  out->stripe = dsm_key_stripe(space, key->hash);
  out->key_hash = key->hash;
  out->pin = DSM_PIN_NONE;
  out->tried = 0;
  for (unsigned retries = 1;; retries++) {
    out->epoch = dsm_space_epoch(space);
    out->route_word = dsm_load_acquire_u64(dsm_space_route(space, out->stripe));
    int primary = dsm_route_primary(space, out->route_word, out->stripe);
    if (DSM_UNLIKELY(primary < 0)) {
      dsm_route route;
      DSM_TRY(dsm_route_read(call, out->stripe, &route));
      continue;
    }
    out->node = (unsigned)primary;
    dsm_status status = dsm_read_lookup_at_node(call, key, space->replicas == 1, out);
    if (DSM_LIKELY(status == DSM_OK && out->header.codec < DSM_CODEC_ABSENT)) return DSM_OK;
    if (status != DSM_RETRY) {
      status = dsm_read_doubted(call, key, status, out);
      if (status != DSM_RETRY) return status;
    }
    dsm_nodes_catch_up(call);
    if (retries % RETRIES_BEFORE_YIELD == 0) dsm_os_yield();
  }
}

dsm_status dsm_read_again(dsm_call *call, const dsm_key *key, dsm_read *read) {
  dsm_status status = dsm_read_elsewhere(call, key, read);
  if (status != DSM_RETRY) return status;
  status = dsm_read_begin(call, key, read);
  read->tried |= DSM_READ_REPAIRED;
  return status;
}

static dsm_status fail_corrupt(dsm_call *call, const dsm_read *read, const char *what) {
  return dsm_fail(call, DSM_CORRUPT, what, (int)read->node, read->stripe, read->offset,
                  read->header.version);
}

static uint64_t checksum_of(const dsm_space *space, const dsm_read *read) {
  const uint8_t *object = dsm_read_object(space, read);
  return dsm_load_relaxed_u64((const dsm_atomic_u64 *)(const void *)object + 3);
}

/* Detects memory that was zeroed during the copy of a value without a checksum. The header words
 * would then be zero too, and they never change while the object is pinned or its generation
 * holds. */
static bool still_there(const dsm_space *space, const dsm_read *read) {
  const dsm_object_shm *object = (const dsm_object_shm *)(const void *)dsm_read_object(space, read);
  dsm_fence_acquire();
  return dsm_load_relaxed_u64(&object->shape) == read->header.shape &&
         dsm_load_relaxed_u64(&object->binding) == read->header.binding;
}

dsm_status dsm_read_copy(dsm_call *call, const dsm_read *read, void *target) {
  const dsm_space *space = call->space;
  const dsm_header *header = &read->header;
  bool lazy = header->flags & DSM_OBJECT_LAZY;
  uint64_t filled_in = lazy ? checksum_of(space, read) : 0, hash = 0;
  if (header->value_bytes >= HUGE_TARGET_BYTES)
    dsm_os_advise_huge_pages(target, header->value_bytes);
  if (filled_in)
    hash = dsm_value_hash_copy(target, dsm_read_value(space, read), header->value_bytes);
  else
    dsm_copy_out(target, dsm_read_value(space, read), header->value_bytes);
  bool zeroed = lazy && !filled_in && !still_there(space, read);
  if (read->pin == DSM_PIN_NONE && DSM_UNLIKELY(!dsm_read_valid(space, read))) return DSM_RETRY;
  DSM_CRASH_POINT("read.validated"); /* from here on, unpinned memory may be reused */
  if (lazy) {
    if (DSM_UNLIKELY(!dsm_read_header_valid(read, 0)))
      return fail_corrupt(call, read, "checksum mismatch in the object's header");
    if (DSM_UNLIKELY(filled_in ? filled_in != hash : zeroed))
      return fail_corrupt(call, read, "checksum mismatch in the value");
    return DSM_OK;
  }
  if (DSM_UNLIKELY(!dsm_read_header_valid(read, dsm_value_hash(target, header->value_bytes))))
    return fail_corrupt(call, read, "checksum mismatch in the object");
  return DSM_OK;
}

dsm_status dsm_read_pin(dsm_call *call, dsm_read *read) {
  dsm_space *space = call->space;
  if (!(read->header.flags & DSM_OBJECT_ALIGNED)) return DSM_USAGE;
  uint32_t pin = dsm_pin_claim(space, read->node, read->offset / DSM_ARENA_PAGE_BYTES);
  if (pin == DSM_PIN_NONE)
    return dsm_fail(call, DSM_TOO_MANY, "pinned values per process", -1, read->stripe,
                    call->space->layout.pin_max, 0);
  if (!dsm_read_valid(space, read)) {
    dsm_pin_release(space, pin);
    return DSM_RETRY;
  }
  if (read->header.flags & DSM_OBJECT_LAZY && !dsm_read_header_valid(read, 0)) {
    dsm_pin_release(space, pin);
    return fail_corrupt(call, read, "checksum mismatch in the object's header");
  }
  read->pin = pin;
  return DSM_OK;
}

void dsm_read_unpin(dsm_space *space, dsm_read *read) {
  if (read->pin == DSM_PIN_NONE) return;
  dsm_pin_release(space, read->pin);
  read->pin = DSM_PIN_NONE;
}

dsm_status dsm_read_verify(dsm_call *call, const dsm_read *read) {
  const dsm_space *space = call->space;
  bool lazy = read->header.flags & DSM_OBJECT_LAZY;
  uint64_t expected = lazy ? checksum_of(space, read) : 0, hash = 0;
  if (!lazy || expected)
    hash = dsm_value_hash(dsm_read_value(space, read), read->header.value_bytes);
  if (!lazy)
    return dsm_read_header_valid(read, hash)
               ? DSM_OK
               : fail_corrupt(call, read, "checksum mismatch in the object");
  bool good = expected ? expected == hash : still_there(space, read);
  return good ? DSM_OK : fail_corrupt(call, read, "checksum mismatch in the value");
}

dsm_status dsm_read_version(dsm_call *call, const dsm_key *key, uint64_t *version) {
  dsm_read read;
  dsm_status status = dsm_read_begin(call, key, &read);
  while (status == DSM_OK) {
    bool lazy = read.header.flags & DSM_OBJECT_LAZY; /* if so, the header is already verified */
    if (lazy || dsm_read_header_valid(&read, dsm_value_hash(dsm_read_value(call->space, &read),
                                                            read.header.value_bytes))) {
      *version = read.header.version;
      if (lazy || dsm_read_valid(call->space, &read)) return DSM_OK;
      status = dsm_read_begin(call, key, &read);
    } else {
      status = dsm_read_valid(call->space, &read) ? dsm_read_again(call, key, &read)
                                                  : dsm_read_begin(call, key, &read);
    }
  }
  return status;
}
