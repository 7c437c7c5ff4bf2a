/* The file lock that keeps a cluster alive, and the words that control how long it lingers. */
#include "lifetime.h"

#include "../base/crash.h"
#include "file_locks.h"
#include "registry.h"

#define LINGER_SALT 0x4C494E47ull
#define ENDS_SALT 0x454E4453ull
#define RELEASE_POLL_US 1000u
#define RELEASE_POLLS 500u
/* The fields "held" and "used_at" of dsm_native/_native/lifetime/header.py. */
#define HELD_OFFSET 2000u
#define USED_AT_OFFSET 2016u
#define USE_INTERVAL_MS 250u

_Static_assert(sizeof(dsm_control_shm) <= HELD_OFFSET, "the words follow the control header");

static uint64_t now_ms(void) {
  return dsm_os_monotonic_ns() / 1000000u;
}

uint64_t dsm_lifetime_linger_ms(const dsm_space *space) {
  bool ok;
  uint64_t word = dsm_load_relaxed_u64(&dsm_space_control(space)->linger);
  uint64_t ms = dsm_unseal(word, LINGER_SALT, &ok);
  return ok ? ms : DSM_LINGER_FOREVER;
}

static uint64_t ends_ms(const dsm_space *space) {
  bool ok;
  return dsm_unseal(dsm_load_acquire_u64(&dsm_space_control(space)->ends), ENDS_SALT, &ok);
}

static void note_end(const dsm_space *space, uint64_t ms) {
  dsm_store_release_u64(&dsm_space_control(space)->ends, dsm_seal(ms, ENDS_SALT));
}

void dsm_lifetime_init(const dsm_space *space, uint64_t ms) {
  dsm_store_relaxed_u64(&dsm_space_control(space)->linger, dsm_seal(ms, LINGER_SALT));
  note_end(space, 0);
}

dsm_status dsm_lifetime_enter(dsm_call *call, bool *alone) {
  const dsm_os_segment *control = &call->space->control;
  *alone = dsm_os_file_lock(control, DSM_FILE_LOCK_KEEPING, DSM_OS_EXCLUSIVE);
  if (*alone || dsm_os_file_lock(control, DSM_FILE_LOCK_KEEPING, DSM_OS_SHARED)) return DSM_OK;
  return dsm_fail(call, DSM_RETRY, "the cluster is being created or removed", -1, -1, 0, 0);
}

void dsm_lifetime_begin(dsm_cluster *cluster) {
  const dsm_space *space = &cluster->space;
  if (ends_ms(space)) note_end(space, 0);
  dsm_os_file_lock(&space->control, DSM_FILE_LOCK_KEEPING, DSM_OS_SHARED);
  cluster->keeps = true;
}

static dsm_atomic_u64 *find_word(const dsm_space *space, size_t offset) {
  return (dsm_atomic_u64 *)(void *)dsm_space_control(space) + offset / sizeof(dsm_atomic_u64);
}

void dsm_lifetime_record_use(const dsm_cluster *cluster) {
  dsm_atomic_u64 *used_at = find_word(&cluster->space, USED_AT_OFFSET);
  uint64_t now = now_ms();
  if (cluster->keeps && now - dsm_load_relaxed_u64(used_at) > USE_INTERVAL_MS)
    dsm_store_relaxed_u64(used_at, now);
}

static bool may_be_held(const dsm_space *space) {
  return dsm_load_relaxed_u64(find_word(space, HELD_OFFSET)) != 0;
}

static bool may_be_unsaved(const dsm_space *space) {
  return dsm_load_relaxed_u64(&dsm_space_control(space)->schedule) != 0 || may_be_held(space);
}

static void end(dsm_cluster *cluster) {
  DSM_CRASH_POINT("lifetime.ending");
  dsm_cluster_stop(cluster);
  DSM_CRASH_POINT("lifetime.stopped");
  dsm_cluster_unlink_own(cluster);
}

bool dsm_lifetime_owner_ended(const dsm_cluster *cluster) {
  const dsm_space *space = &cluster->space;
  uint32_t kind = dsm_load_acquire_u32(&dsm_space_participant(space, 0)->kind);
  return !dsm_header_guard_detached(&cluster->guard, space) &&
         (kind == DSM_PARTICIPANT_DEAD ||
          (kind == DSM_PARTICIPANT_OWNER && dsm_registry_ended(space, 0)));
}

/* Idempotent, and safe to call from any process. */
static void disown(const dsm_space *space) {
  dsm_control_shm *control = dsm_space_control(space);
  dsm_store_release_u64(&control->linger, dsm_seal(0, LINGER_SALT));
  DSM_CRASH_POINT("lifetime.disowning");
  dsm_store_release_u32(&control->detached, DSM_DETACHED);
}

void dsm_lifetime_leave(dsm_cluster *cluster) {
  const dsm_space *space = &cluster->space;
  if (!cluster->keeps) return;
  cluster->keeps = false;
  if (dsm_lifetime_owner_ended(cluster)) disown(space);
  uint64_t linger = dsm_lifetime_linger_ms(space);
  bool ends = dsm_header_guard_detached(&cluster->guard, space) && linger < DSM_LINGER_SERVED;
  bool is_last = ends && dsm_cluster_running(cluster) && dsm_file_lock_as_last(&space->control);
  if (is_last) {
    if (linger == 0 && !may_be_unsaved(space))
      end(cluster);
    else
      note_end(space, now_ms() + linger);
  }
  dsm_os_file_lock(&space->control, DSM_FILE_LOCK_KEEPING, DSM_OS_UNLOCKED);
}

bool dsm_lifetime_hand_over(const dsm_cluster *cluster) {
  bool has_successors = dsm_os_file_locked(&cluster->space.control, DSM_FILE_LOCK_KEEPING);
  if (has_successors) disown(&cluster->space);
  return has_successors;
}

static bool has_live_client(const dsm_space *space) {
  for (uint32_t index = space->layout.clients_first; index < dsm_space_slots(space); index++) {
    uint32_t kind = dsm_load_acquire_u32(&dsm_space_participant(space, index)->kind);
    if (kind == DSM_PARTICIPANT_CLIENT && !dsm_registry_ended(space, index)) return true;
  }
  return false;
}

/* A mapping retains its file's locks, and a reader of /proc/PID, such as `ps` or a job's
 * accounting, retains the mappings of a dead process until its read returns. So without a client,
 * the lock may still be the owner's. It may also be that of a forked child that has not joined. */
void dsm_lifetime_await_release(const dsm_cluster *cluster) {
  const dsm_space *space = &cluster->space;
  for (uint32_t poll = 0; poll < RELEASE_POLLS; poll++) {
    if (!dsm_lifetime_owner_ended(cluster) ||
        !dsm_os_file_locked(&space->control, DSM_FILE_LOCK_KEEPING) || has_live_client(space))
      return;
    /* Nothing wakes this wait. Unlike a pause, it lets a simulated process run meanwhile. */
    dsm_os_word_wait(&dsm_space_control(space)->detached, DSM_OWNED, RELEASE_POLL_US);
  }
}

bool dsm_lifetime_orphaned(const dsm_cluster *cluster) {
  if (!dsm_lifetime_owner_ended(cluster)) return false;
  if (!may_be_held(&cluster->space)) return !dsm_lifetime_hand_over(cluster);
  disown(&cluster->space);
  return false;
}

bool dsm_lifetime_needs_nodes(const dsm_cluster *cluster) {
  return dsm_lifetime_linger_ms(&cluster->space) >= DSM_LINGER_SERVED ||
         dsm_os_file_locked(&cluster->space.control, DSM_FILE_LOCK_KEEPING);
}

/* The first caller starts the countdown. */
static bool due(const dsm_cluster *cluster) {
  const dsm_space *space = &cluster->space;
  uint64_t linger = dsm_lifetime_linger_ms(space), ends = ends_ms(space), now = now_ms();
  if (ends == 0) note_end(space, ends = now + linger);
  return now >= ends && !may_be_unsaved(space);
}

bool dsm_lifetime_over(const dsm_cluster *cluster) {
  return dsm_header_guard_detached(&cluster->guard, &cluster->space) &&
         !dsm_lifetime_needs_nodes(cluster) && due(cluster);
}

bool dsm_lifetime_expired(const dsm_cluster *cluster) {
  return !dsm_header_guard_detached(&cluster->guard, &cluster->space) ||
         (dsm_lifetime_linger_ms(&cluster->space) < DSM_LINGER_SERVED && due(cluster));
}
