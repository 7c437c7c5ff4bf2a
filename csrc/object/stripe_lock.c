/* Locks and unlocks a stripe, and finishes work that a dead holder or a reader left pending. */
#include "stripe_lock.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../mem/nodes.h"
#include "../mem/recycling.h"
#include "../repair/repair.h"
#include "../stripe/change_notify.h"
#include "../stripe/pending_extent.h"
#include "../stripe/route.h"
#include "stripe_notify.h"

#define RESERVED (DSM_PENDING_RELEASE | DSM_PENDING_EXTENTS)
#define TURN_US 300u /* longer than it takes to wake a sleeper */
/* Work that the next holder must do first. */
#define PENDING_WORK (RESERVED | DSM_PENDING_CORRUPTION)

/* A caller that salvages moves the stripe off a broken segment, so it accepts a failed repair. */
typedef enum purpose { TO_CHANGE, TO_RECYCLE, TO_SALVAGE } purpose;

static dsm_status release_reserved(dsm_call *call, uint32_t stripe, const dsm_route *route) {
  dsm_lock_shm *lock = dsm_space_lock(call->space, stripe);
  if (DSM_UNLIKELY(dsm_load_relaxed_u32(&lock->pending) & DSM_PENDING_EXTENTS)) {
    DSM_TRY(dsm_nodes_require_mapped(call));
    DSM_TRY(dsm_pending_extents_release(call, stripe));
    dsm_fetch_and_acq_rel_u32(&lock->pending, ~DSM_PENDING_EXTENTS);
  }
  for (uint32_t i = 0; i < route->count; i++)
    DSM_TRY(dsm_stripe_release_reserved(call, stripe, route->nodes[i]));
  dsm_fetch_and_acq_rel_u32(&lock->pending, ~DSM_PENDING_RELEASE);
  return DSM_OK;
}

/* Call this after the unlock, because dsm_stripes_release_deferred skips a locked stripe. */
static void note_deferred_release(const dsm_space *space, const dsm_lock_shm *lock) {
  if (dsm_load_relaxed_u32(&lock->pending) & RESERVED)
    dsm_store_release_u32(&dsm_space_control(space)->releases_deferred, 1);
}

/* The nodes of the route, and those that a move may have touched. */
static uint64_t touched_nodes(const dsm_space *space, uint32_t stripe, const dsm_route *route) {
  uint64_t nodes = dsm_leftovers_read(space, stripe) & dsm_load_relaxed_u64(&space->nodes_present);
  for (uint32_t i = 0; i < route->count; i++) nodes |= 1ull << route->nodes[i];
  return nodes;
}

static dsm_status repair(dsm_call *call, uint32_t stripe, const dsm_route *route) {
  const dsm_space *space = call->space;
  uint64_t touched = touched_nodes(space, stripe, route);
  /* Repair the arenas first. Their intents may store to this stripe's words, and must not do so
   * later. */
  for (uint64_t left = touched; left; left &= left - 1)
    DSM_TRY(dsm_arena_repair(call, (unsigned)__builtin_ctzll(left)));
  DSM_TRY(dsm_intent_replay(call, dsm_space_intent(space, stripe), stripe));
  DSM_CRASH_POINT("stripe.recovered");
  dsm_route_copy(space, stripe, route->word);
  for (uint32_t i = 0; i < route->count; i++)
    dsm_stripe_defer_checksum(space, route->nodes[i], stripe);
  /* Free the extents that the dead holder allocated or unlinked for a transaction. */
  dsm_fetch_or_acq_rel_u32(&dsm_space_lock(space, stripe)->pending, DSM_PENDING_EXTENTS);
  DSM_TRY(release_reserved(call, stripe, route));
  for (uint64_t left = touched; left; left &= left - 1) {
    DSM_TRY(dsm_stripe_release_reserved(call, stripe, (unsigned)__builtin_ctzll(left)));
    DSM_TRY(dsm_stripe_tidy(call, stripe, (unsigned)__builtin_ctzll(left)));
  }
  return DSM_OK;
}

static bool behind(const dsm_space *space) {
  return !dsm_space_current(space, dsm_space_epoch(space));
}

/* Called with the lock held and outdated mappings. Returns with the lock held and current
 * mappings. */
static dsm_status take_current(dsm_call *call, dsm_lock_shm *lock, bool *must_repair) {
  do {
    /* Update the mappings without the lock, because that makes system calls. Repair marks
     * persist. */
    dsm_lock_drop(lock);
    dsm_nodes_follow(call);
    DSM_TRY(dsm_lock_take(call, lock, must_repair));
  } while (behind(call->space));
  return DSM_OK;
}

/* Takes the lock, even if it is quarantined, with all nodes mapped. */
static dsm_status take_with_all_nodes(dsm_call *call, dsm_lock_shm *lock) {
  bool must_repair;
  for (;;) {
    DSM_TRY(dsm_nodes_require_mapped(call));
    DSM_TRY(dsm_lock_take_any(call, lock, &must_repair));
    if (DSM_LIKELY(!behind(call->space))) return DSM_OK;
    dsm_lock_drop(lock);
    dsm_nodes_follow(call);
  }
}

/* The route without its lost nodes. */
static dsm_route without(const dsm_route *route, uint64_t lost) {
  dsm_route surviving = {.word = route->word};
  for (uint32_t i = 0; i < route->count; i++)
    if (!(lost >> route->nodes[i] & 1)) surviving.nodes[surviving.count++] = route->nodes[i];
  return surviving;
}

static inline dsm_status read_route(dsm_call *call, uint32_t stripe, uint64_t lost,
                                    dsm_route *route) {
  uint64_t word = dsm_load_acquire_u64(dsm_space_route(call->space, stripe));
  if (DSM_LIKELY(dsm_route_unseal(call->space, word, stripe, route))) return DSM_OK;
  if (dsm_route_restore(call->space, stripe))
    word = dsm_load_acquire_u64(dsm_space_route(call->space, stripe));
  return dsm_route_refuse(call, stripe, word, lost, route);
}

/* Takes a stripe whose repair failed. Completes its intent, or discards it if it is corrupt, and
 * then repairs from the replicas. A caller that skips lost nodes defers that repair until they have
 * left the route. */
static dsm_status take_quarantined(dsm_call *call, uint32_t stripe, uint64_t lost, purpose why,
                                   dsm_route *route) {
  dsm_lock_shm *lock = dsm_space_lock(call->space, stripe);
  DSM_TRY(take_with_all_nodes(call, lock));
  dsm_status status = read_route(call, stripe, lost, route);
  if (status == DSM_OK) {
    dsm_intent_complete(call, dsm_space_intent(call->space, stripe), stripe);
    if (lost)
      dsm_fetch_or_acq_rel_u32(&lock->pending, DSM_PENDING_CORRUPTION | DSM_PENDING_EXTENTS);
    DSM_CRASH_POINT("stripe.given up");
    if (!lost) status = dsm_stripe_repair_locked(call, stripe, route);
    if (status == DSM_CORRUPT && why == TO_SALVAGE) status = DSM_OK;
  }
  if (status != DSM_OK) {
    dsm_lock_drop(lock);
    return status;
  }
  dsm_store_release_u32(&lock->quarantined, 0);
  dsm_lock_repaired(lock, DSM_OK);
  return DSM_OK;
}

/* Does the work that `pending` requests, with the lock held. A caller that skips lost nodes defers
 * repairs from replicas until those nodes have left the route. */
static dsm_status do_pending_work(dsm_call *call, uint32_t stripe, uint64_t lost, purpose why,
                                  dsm_route *route, bool must_repair) {
  dsm_lock_shm *lock = dsm_space_lock(call->space, stripe);
  dsm_route surviving = without(route, lost);
  DSM_TRY(dsm_nodes_require_mapped(call));
  dsm_status status =
      must_repair ? repair(call, stripe, &surviving) : release_reserved(call, stripe, &surviving);
  uint32_t pending = dsm_load_relaxed_u32(&lock->pending);
  if (lost || (status != DSM_CORRUPT && (status != DSM_OK || !(pending & DSM_PENDING_CORRUPTION))))
    return status;
  if (status == DSM_CORRUPT)
    dsm_intent_complete(call, dsm_space_intent(call->space, stripe), stripe);
  dsm_repair_outcome outcome;
  status = dsm_stripe_repair_measuring(call, stripe, route, &outcome);
  if (status == DSM_CORRUPT && why == TO_SALVAGE) return DSM_OK;
  /* Unrepairable corruption that only a reader marked fails just the accesses that meet it. */
  return status == DSM_CORRUPT && !must_repair && !outcome.has_orphans ? DSM_OK : status;
}

/* Whether the only pending work is the release of reserved runs. */
static bool has_only_reservations(dsm_call *call, uint32_t stripe, const dsm_route *route) {
  uint32_t pending = dsm_load_relaxed_u32(&dsm_space_lock(call->space, stripe)->pending);
  dsm_log log = dsm_stripe_log(call, stripe);
  for (uint32_t i = 0; i < route->count; i++) {
    const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, route->nodes[i], stripe);
    for (unsigned k = 0; k < DSM_RETIRE_MAX; k++)
      if (dsm_log_read_sealed(&log, route->nodes[i] + 1u, &copy->retire[k])) return false;
  }
  return log.status == DSM_OK && (pending & PENDING_WORK) == DSM_PENDING_RELEASE;
}

/* Inlined, so that the common path has no code for lost nodes. */
__attribute__((always_inline)) static inline dsm_status
take(dsm_call *call, uint32_t stripe, uint64_t lost, purpose why, dsm_route *route) {
  dsm_lock_shm *lock = dsm_space_lock(call->space, stripe);
  bool must_repair;
  dsm_status status = dsm_lock_take(call, lock, &must_repair);
  if (DSM_LIKELY(status == DSM_OK) && DSM_UNLIKELY(behind(call->space)))
    status = take_current(call, lock, &must_repair);
  if (DSM_UNLIKELY(status != DSM_OK)) {
    if (status == DSM_CORRUPT) status = take_quarantined(call, stripe, lost, why, route);
    if (status != DSM_OK) call->fault.stripe = stripe;
    return status;
  }
  status = read_route(call, stripe, lost, route);
  if (DSM_UNLIKELY(must_repair)) {
    if (status == DSM_OK) status = do_pending_work(call, stripe, lost, why, route, true);
    dsm_lock_repaired(lock, status);
    /* The repair may have published a change of any key, and the unlock names only the caller's. */
    if (dsm_load_seq_cst_u32(&lock->pending) & DSM_PENDING_NOTIFY)
      dsm_change_notify(call->space, stripe);
  } else if (DSM_UNLIKELY(dsm_load_relaxed_u32(&lock->pending) & PENDING_WORK) &&
             status == DSM_OK &&
             !(why == TO_RECYCLE && has_only_reservations(call, stripe, route))) {
    status = do_pending_work(call, stripe, lost, why, route, false);
  }
  if (DSM_UNLIKELY(status != DSM_OK)) {
    if (call->fault.stripe < 0) call->fault.stripe = stripe;
    dsm_lock_drop(lock);
    if (status == DSM_LOCK_TIMEOUT) note_deferred_release(call->space, lock);
  }
  return status;
}

dsm_status dsm_stripe_take(dsm_call *call, uint32_t stripe, dsm_route *route) {
  dsm_status status = take(call, stripe, 0, TO_CHANGE, route);
  if (DSM_LIKELY(status != DSM_OS) || !dsm_nodes_catch_up(call)) return status;
  return dsm_stripe_take(call, stripe, route); /* a missing node is now mapped */
}

dsm_status dsm_stripe_take_recycling(dsm_call *call, uint32_t stripe, dsm_route *route) {
  dsm_status status = take(call, stripe, 0, TO_RECYCLE, route);
  return DSM_LIKELY(status != DSM_OS) ? status : dsm_stripe_take(call, stripe, route);
}

/* A busy writer would retake the lock before a sleeping mover wakes up. So it pauses once per
 * request. The request of a dead mover costs only that one pause. */
static void give_way(dsm_lock_shm *lock) {
  uint32_t seen = dsm_load_relaxed_u32(&lock->pending);
  if (seen & DSM_PENDING_MOVER) dsm_os_word_wait(&lock->pending, seen, TURN_US);
  dsm_fetch_and_acq_rel_u32(&lock->pending, ~DSM_PENDING_MOVER);
}

dsm_status dsm_stripe_take_as_mover(dsm_call *call, uint32_t stripe, uint64_t lost, bool salvages,
                                    dsm_route *route) {
  dsm_lock_shm *lock = dsm_space_lock(call->space, stripe);
  purpose why = salvages ? TO_SALVAGE : TO_CHANGE;
  dsm_call quick = *call;
  quick.wait_ms = 0;
  dsm_status status = take(&quick, stripe, lost, why, route);
  if (status == DSM_LOCK_TIMEOUT) {
    dsm_fetch_or_acq_rel_u32(&lock->pending, DSM_PENDING_MOVER);
    DSM_CRASH_POINT("stripe.turn");
    quick.wait_ms = call->wait_ms;
    status = take(&quick, stripe, lost, why, route);
    dsm_fetch_and_acq_rel_u32(&lock->pending, ~DSM_PENDING_MOVER);
  }
  call->fault = quick.fault;
  return status;
}

/* Runs after the unlock. `pending` is the lock's word from before it. */
static inline void serve_waiters(dsm_space *space, uint32_t stripe, uint32_t pending,
                                 uint64_t key_bits) {
  dsm_lock_shm *lock = dsm_space_lock(space, stripe);
  /* The unlock orders this load after the change, so a waiter sees the change or is seen here. */
  if (DSM_UNLIKELY(dsm_load_seq_cst_u32(&lock->pending) & DSM_PENDING_NOTIFY) && key_bits)
    dsm_change_notify_keys(space, stripe, key_bits);
  if (DSM_UNLIKELY(pending & DSM_PENDING_MOVER)) give_way(lock);
}

void dsm_stripe_drop_keys(dsm_call *call, uint32_t stripe, const dsm_route *route,
                          uint64_t key_bits) {
  dsm_lock_shm *lock = dsm_space_lock(call->space, stripe);
  uint32_t pending = dsm_load_relaxed_u32(&lock->pending);
  if (DSM_UNLIKELY(pending & RESERVED)) {
    /* The change is already published. If an arena is busy, the release is deferred. */
    dsm_call own = *call;
    release_reserved(&own, stripe, route);
  }
  dsm_lock_drop(lock);
  if (DSM_UNLIKELY(pending & RESERVED)) note_deferred_release(call->space, lock);
  serve_waiters(call->space, stripe, pending, key_bits);
}

void dsm_stripe_drop_recycling(dsm_call *call, uint32_t stripe, uint64_t key_bits) {
  dsm_lock_shm *lock = dsm_space_lock(call->space, stripe);
  uint32_t pending = dsm_load_relaxed_u32(&lock->pending);
  dsm_lock_drop(lock);
  dsm_recycling_set(call->space, DSM_RECYCLING_HELD | DSM_RECYCLING_ACTIVE);
  serve_waiters(call->space, stripe, pending, key_bits);
}

void dsm_stripe_drop(dsm_call *call, uint32_t stripe, const dsm_route *route) {
  dsm_stripe_drop_keys(call, stripe, route, DSM_TOPIC_ALL);
}

void dsm_stripe_drop_despite(dsm_call *call, uint32_t stripe, uint64_t lost,
                             const dsm_route *route) {
  dsm_route surviving = without(route, lost);
  dsm_stripe_drop(call, stripe, &surviving);
}

void dsm_stripes_release_deferred(dsm_space *space) {
  dsm_exchange_acq_rel_u32(&dsm_space_control(space)->releases_deferred, 0);
  dsm_recycling_clear(space, DSM_RECYCLING_HELD);
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++) {
    uint32_t pending = dsm_load_relaxed_u32(&dsm_space_lock(space, stripe)->pending);
    if (!(pending & RESERVED) || pending & DSM_PENDING_CORRUPTION ||
        dsm_stripe_has_lost_node(space, stripe))
      continue;
    dsm_call call = dsm_call_make(space, 0);
    dsm_route route;
    call.evicting = true;
    if (dsm_stripe_take(&call, stripe, &route) == DSM_OK)
      dsm_stripe_drop_keys(&call, stripe, &route, 0);
  }
}
