/* Allocates listeners, records their topics, and signals them. */
#include "listeners.h"

#include "../base/crash.h"
#include "backing.h"

#define SOCKETS_PER_SEND 32

static uint32_t count_of(const dsm_listeners_shm *table) {
  uint32_t count = dsm_load_acquire_u32(&table->count);
  return count < DSM_LISTENERS_MAX ? count : DSM_LISTENERS_MAX;
}

bool dsm_listeners_signal(dsm_listeners_shm *table, dsm_topic topic) {
  uint64_t sockets[SOCKETS_PER_SEND];
  unsigned socket_count = 0;
  bool watched = false;
  for (uint32_t i = 0, count = count_of(table); i < count; i++) {
    dsm_listener_shm *listener = &table->listeners[i];
    uint64_t interest = dsm_load_seq_cst_u64(&listener->interest[topic.slot]);
    watched |= interest != 0;
    if (!(interest & topic.bits)) continue;
    dsm_fetch_or_acq_rel_u64(&listener->ready[topic.slot / 64], 1ull << topic.slot % 64);
    if (dsm_exchange_acq_rel_u32(&listener->signaled, 1)) continue;
    DSM_CRASH_POINT("listeners.marked");
    sockets[socket_count++] = dsm_load_relaxed_u64(&listener->socket);
    if (socket_count < SOCKETS_PER_SEND) continue;
    dsm_os_wakeup_socket_wake(sockets, socket_count);
    socket_count = 0;
  }
  if (socket_count) dsm_os_wakeup_socket_wake(sockets, socket_count);
  return watched;
}

/* The `owner` of a listener that the participant's current process holds, or 0 if there is none. */
static uint64_t owner_in(const dsm_space *space, uint32_t participant) {
  if (participant >= DSM_PARTICIPANTS_MAX) return 0;
  const dsm_participant_shm *slot = dsm_space_participant(space, participant);
  uint32_t kind = dsm_load_acquire_u32(&slot->kind);
  if (kind == DSM_PARTICIPANT_FREE || kind == DSM_PARTICIPANT_DEAD) return 0;
  return (uint64_t)dsm_load_acquire_u32(&slot->incarnation) << 32 | (participant + 1);
}

/* Frees the listeners of processes that have left, so that writers stop marking them. */
static void free_abandoned(const dsm_space *space, dsm_listeners_shm *table, uint64_t self) {
  for (uint32_t i = 0, count = count_of(table); i < count; i++) {
    dsm_listener_shm *listener = &table->listeners[i];
    uint64_t owner = dsm_load_acquire_u64(&listener->owner);
    if (owner == 0 || owner == owner_in(space, (uint32_t)owner - 1)) continue;
    if (!dsm_cas_acq_rel_u64(&listener->owner, &owner, self)) continue;
    for (uint32_t slot = 0; slot < DSM_TOPIC_SLOTS; slot++)
      dsm_store_relaxed_u64(&listener->interest[slot], 0);
    dsm_listener_close(listener);
  }
}

static bool populate_range(dsm_call *call, const void *start, uint64_t bytes) {
  const dsm_os_segment *control = &call->space->control;
  uint64_t offset = (uint64_t)((const uint8_t *)start - control->base);
  return dsm_backing_acquire(call, control, offset, bytes) == DSM_OK;
}

dsm_listener_shm *dsm_listener_open(dsm_call *call, uint64_t socket) {
  dsm_listeners_shm *table = dsm_space_listeners(call->space);
  uint64_t self = owner_in(call->space, call->space->participant);
  if (!self || !populate_range(call, table, sizeof table->count)) return NULL;
  free_abandoned(call->space, table, self);
  for (uint32_t i = 0; i < DSM_LISTENERS_MAX; i++) {
    dsm_listener_shm *listener = &table->listeners[i];
    uint32_t count = i;
    uint64_t owner = 0;
    if (i >= count_of(table)) {
      if (!populate_range(call, listener, sizeof *listener)) return NULL;
      dsm_cas_acq_rel_u32(&table->count, &count, i + 1); /* fails if another loop was faster */
    }
    if (!dsm_cas_acq_rel_u64(&listener->owner, &owner, self)) continue;
    dsm_store_relaxed_u64(&listener->socket, socket);
    dsm_store_release_u32(&listener->signaled, 0);
    return listener;
  }
  return NULL;
}

void dsm_listener_close(dsm_listener_shm *listener) {
  dsm_store_release_u64(&listener->owner, 0);
}

void dsm_listener_subscribe(dsm_listener_shm *listener, dsm_topic topic, bool interested) {
  dsm_atomic_u64 *word = &listener->interest[topic.slot];
  uint64_t bits = dsm_load_relaxed_u64(word);
  dsm_store_release_u64(word, interested ? bits | topic.bits : bits & ~topic.bits);
}

uint32_t dsm_listener_take_ready(dsm_listener_shm *listener, uint16_t *slots) {
  uint32_t count = 0;
  /* A writer that marks a slot after this either is seen below, or sends a new datagram. */
  dsm_exchange_acq_rel_u32(&listener->signaled, 0);
  for (uint32_t i = 0; i < DSM_TOPIC_SLOTS / 64; i++) {
    if (!dsm_load_relaxed_u64(&listener->ready[i])) continue;
    for (uint64_t bits = dsm_exchange_acq_rel_u64(&listener->ready[i], 0); bits; bits &= bits - 1)
      slots[count++] = (uint16_t)(i * 64 + (uint32_t)__builtin_ctzll(bits));
  }
  return count;
}
