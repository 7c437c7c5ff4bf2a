/* Reads, takes and releases the record of a key lock, in its stripe's slot or as an object. */
#include "key_lock.h"

#include "../base/atomic_ordered.h"
#include "../base/crash.h"
#include "../mem/backing.h"
#include "../mem/dead_holders.h"
#include "../mem/region_record.h"
#include "../stripe/change_notify.h"
#include "../stripe/summary.h"
#include "decide.h"
#include "read.h"
#include "scan.h"
#include "stripe_lock.h"

#define SPIN_ROUNDS 200
#define NUMBERED (1ull << 63) /* in a dead holder's `thread`, with the number of its death */

static dsm_key_lock_shm *slot_of(const dsm_space *space, uint32_t stripe) {
  return (dsm_key_lock_shm *)(void *)(space->control.base + space->layout.key_locks) + stripe;
}

/* The state of a slot without the holder's index, which is the lowest bit. It is never 0. */
static uint64_t state_of(const dsm_key *key, const dsm_key_holder_shm *holder) {
  return (dsm_hash64(holder, sizeof *holder, key->hash) | 2) & ~1ull;
}

static bool same_holder(const dsm_key_holder_shm *one, const dsm_key_holder_shm *other) {
  return memcmp(one, other, sizeof *one) == 0;
}

/* Reads the holder of a slot with this state. False if the slot does not belong to the key. */
static bool read_slot(const dsm_key_lock_shm *slot, uint64_t state, const dsm_key *key,
                      dsm_key_holder_shm *out) {
  if (state == 0 || key->length > sizeof slot->key) return false;
  dsm_copy_out(out, &slot->holders[state & 1], sizeof *out);
  return state_of(key, out) == (state & ~1ull) &&
         dsm_copy_compare(slot->key, key->bytes, key->length) == 0;
}

/* False if the summary shows that no lock of the stripe is stored as an object. */
static bool may_have_objects(const dsm_space *space, uint16_t region, uint32_t stripe) {
  bool ok;
  return dsm_summary_read(space, region, stripe, &ok) != 0 || !ok;
}

dsm_status dsm_key_locks_open(dsm_call *call) {
  const dsm_space *space = call->space;
  uint64_t bytes = space->stripe_count * (sizeof(dsm_key_lock_shm) + sizeof(dsm_turn_shm));
  dsm_status status = dsm_backing_acquire(call, &space->control, space->layout.key_locks, bytes);
  return dsm_fail_if_full(call, status, "no space for key locks", -1, bytes);
}

bool dsm_key_lock_placed(const dsm_space *space, uint16_t region, uint32_t stripe, uint8_t *bytes,
                         dsm_key *out) {
  const dsm_key_lock_shm *slot = slot_of(space, stripe);
  uint64_t state = dsm_load_acquire_u64(&slot->state), shape = dsm_load_relaxed_u64(&slot->shape);
  dsm_key_holder_shm holder;
  *out = (dsm_key){bytes, (uint32_t)shape, (uint8_t)(shape >> 32), region, 0};
  if (state == 0 || out->length > sizeof slot->key) return false;
  dsm_copy_out(bytes, slot->key, out->length);
  out->hash = dsm_key_hash(space, bytes, out->length, out->kind, region);
  return read_slot(slot, state, out, &holder);
}

static dsm_status read_object(dsm_call *call, const dsm_key *key, dsm_key_holder_shm *out) {
  dsm_read read;
  dsm_status status = DSM_RETRY;
  while (status == DSM_RETRY || status == DSM_CORRUPT) {
    DSM_TRY(status == DSM_RETRY ? dsm_read_begin(call, key, &read)
                                : dsm_read_again(call, key, &read));
    if (read.header.value_bytes != sizeof *out)
      return dsm_fail(call, DSM_CORRUPT, "the record of a key lock has a wrong size", -1,
                      read.stripe, read.header.value_bytes, sizeof *out);
    status = dsm_read_copy(call, &read, out);
  }
  return status;
}

dsm_status dsm_key_lock_holder(dsm_call *call, const dsm_key *key, dsm_key_holder_shm *out) {
  uint32_t stripe = dsm_key_stripe(call->space, key->hash);
  const dsm_key_lock_shm *slot = slot_of(call->space, stripe);
  if (read_slot(slot, dsm_load_acquire_u64(&slot->state), key, out)) return DSM_OK;
  dsm_status status = may_have_objects(call->space, key->region, stripe)
                          ? read_object(call, key, out)
                          : DSM_NOT_FOUND;
  if (status != DSM_NOT_FOUND) return status;
  *out = (dsm_key_holder_shm){0};
  return DSM_OK;
}

static void publish(dsm_key_lock_shm *slot, unsigned index, const dsm_key *key,
                    const dsm_key_holder_shm *holder) {
  dsm_copy_in(&slot->holders[index], holder, sizeof *holder);
  DSM_CRASH_POINT("key_lock.filled");
  dsm_store_release_u64(&slot->state, state_of(key, holder) | index);
}

/* Returns DSM_NOT_FOUND if the record must be an object. The stripe's lock is held. */
static dsm_status take_slot(const dsm_space *space, uint32_t stripe, const dsm_key *key,
                            const dsm_key_holder_shm *previous, const dsm_key_holder_shm *self) {
  dsm_key_lock_shm *slot = slot_of(space, stripe);
  uint64_t state = dsm_load_acquire_u64(&slot->state);
  uint8_t other_bytes[sizeof slot->key];
  dsm_key_holder_shm holder;
  dsm_key other;
  if (read_slot(slot, state, key, &holder)) {
    if (!same_holder(&holder, previous)) return DSM_VERSION_CONFLICT;
    publish(slot, !(state & 1), key, self);
    return DSM_OK;
  }
  if (previous->pid || key->length > sizeof slot->key ||
      may_have_objects(space, key->region, stripe) ||
      (state && dsm_key_lock_placed(space, key->region, stripe, other_bytes, &other)))
    return DSM_NOT_FOUND;
  dsm_store_relaxed_u64(&slot->shape, (uint64_t)key->kind << 32 | key->length);
  dsm_copy_in(slot->key, key->bytes, key->length);
  publish(slot, 0, key, self);
  return DSM_OK;
}

typedef struct taking {
  const dsm_key_lock_shm *slot;
  const dsm_key *key;
  const dsm_key_holder_shm *previous;
  dsm_value value;
  bool taken;
} taking;

static bool is_held_by(void *holder, const dsm_present *object) {
  return object->length == sizeof(dsm_key_holder_shm) &&
         dsm_copy_compare(object->bytes, holder, sizeof(dsm_key_holder_shm)) == 0;
}

static const dsm_value *decide_taking(void *context, const dsm_present *object) {
  taking *self = context;
  dsm_key_holder_shm holder = *self->previous;
  uint64_t state = dsm_load_acquire_u64(&self->slot->state);
  self->taken = (object ? is_held_by(&holder, object) : holder.pid == 0) &&
                !read_slot(self->slot, state, self->key, &holder);
  return self->taken ? &self->value : NULL;
}

dsm_status dsm_key_lock_take(dsm_call *call, const dsm_key *key, uint32_t replicas,
                             const dsm_key_holder_shm *previous, const dsm_key_holder_shm *self) {
  uint32_t stripe = dsm_key_stripe(call->space, key->hash);
  dsm_route route;
  DSM_TRY(dsm_stripe_take(call, stripe, &route));
  dsm_status status = take_slot(call->space, stripe, key, previous, self);
  dsm_stripe_drop(call, stripe, &route);
  if (status != DSM_NOT_FOUND) return status;
  dsm_part part = {self, sizeof *self};
  taking object = {slot_of(call->space, stripe),
                   key,
                   previous,
                   {&part, 1, DSM_CODEC_BYTES, sizeof *self},
                   false};
  DSM_TRY(dsm_put_decided(call, key, replicas, decide_taking, &object));
  return object.taken ? DSM_OK : DSM_VERSION_CONFLICT;
}

dsm_status dsm_key_lock_release(dsm_call *call, const dsm_key *key, uint32_t replicas,
                                const dsm_key_holder_shm *self) {
  uint32_t stripe = dsm_key_stripe(call->space, key->hash);
  dsm_key_lock_shm *slot = slot_of(call->space, stripe);
  uint64_t state = dsm_load_relaxed_u64(&slot->state);
  dsm_key_holder_shm holder = *self;
  if ((state & ~1ull) != state_of(key, self) ||
      !dsm_cas_u64(&slot->state, &state, 0, DSM_ORDER_SEQ_CST, DSM_ORDER_SEQ_CST))
    return dsm_delete_if(call, key, replicas, is_held_by, &holder);
  DSM_CRASH_POINT("key_lock.released");
  /* Both accesses are seq_cst, so a waiter either sees the free slot or has set the flag by now. */
  if (dsm_load_seq_cst_u32(&dsm_space_lock(call->space, stripe)->pending) & DSM_PENDING_NOTIFY)
    dsm_change_notify(call->space, stripe);
  return DSM_OK;
}

bool dsm_key_lock_spin(const dsm_space *space, const dsm_key *key) {
  const dsm_key_lock_shm *slot = slot_of(space, dsm_key_stripe(space, key->hash));
  for (int round = 0; round < SPIN_ROUNDS; round++) {
    dsm_cpu_relax();
    if (dsm_load_relaxed_u64(&slot->state) == 0) return true;
  }
  return false;
}

static dsm_status sweep_lock(dsm_call *call, dsm_key *key, void *region) {
  const dsm_space *space = call->space;
  dsm_key_holder_shm holder;
  key->region = *(const uint16_t *)region;
  key->hash = dsm_key_hash(space, key->bytes, key->length, key->kind, key->region);
  const dsm_region_shm *record = dsm_region_record(space, key->region);
  if (!record || read_object(call, key, &holder) != DSM_OK) return DSM_OK;
  dsm_os_process process = {.pid = (uint32_t)holder.pid, .start_ticks = holder.start_ticks};
  if (holder.thread & NUMBERED) {
    if (dsm_dead_holder_is_forgotten(space, holder.thread & ~NUMBERED))
      dsm_delete_if(call, key, record->replicas, is_held_by, &holder);
  } else if (!dsm_space_has_pid(space, holder.pid) && !dsm_os_process_alive(&process)) {
    dsm_key_holder_shm numbered = holder;
    numbered.thread = NUMBERED | dsm_dead_holders_add(space, process.pid);
    dsm_key_lock_take(call, key, record->replicas, &holder, &numbered);
  }
  DSM_CRASH_POINT("key_lock.swept");
  return DSM_OK;
}

dsm_status dsm_key_locks_sweep(dsm_call *call) {
  uint16_t region;
  if (!dsm_dead_holders_limit(call->space)) return DSM_OK;
  DSM_TRY(dsm_region_find_hidden(call, DSM_REGION_KEY_LOCKS, &region));
  return dsm_scan_stripes(call, region, DSM_SCAN_PRESENT, 0, call->space->stripe_count, sweep_lock,
                          &region);
}
