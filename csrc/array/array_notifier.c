/* Creates, posts and removes the named semaphores of arrays. */
#include "array_notifier.h"

#include <inttypes.h>
#include <stdio.h>

#include "../mem/backing.h"
#include "../mem/file_name.h"
#include "../base/crash.h"
#include "../mem/nodes.h"
#include "../mem/user.h"

static dsm_atomic_u64 *bits_of(const dsm_space *space, uint32_t entry) {
  return &dsm_space_arrays(space)->entries[entry].notifiers;
}

/* Formats the file name for the lowest of `bits`. */
static void format_name(char *out, const dsm_space *space, uint32_t entry, uint64_t bits) {
  const dsm_config_shm *config = &space->config;
  dsm_file_name name = dsm_file_name_of(config->name);
  snprintf(out, DSM_ARRAY_SEGMENT_NAME_BYTES, "/sem.dsm-%u-%s-s%016" PRIx64 "%" PRIx32 "-%d",
           dsm_user_claim(space), name.text, config->cluster_id, entry, __builtin_ctzll(bits));
}

static void sweep_locked(const dsm_space *space, uint32_t entry) {
  char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
  for (uint64_t bits = dsm_load_acquire_u64(bits_of(space, entry)); bits; bits &= bits - 1) {
    bool removed;
    uint64_t bytes;
    format_name(name, space, entry, bits);
    dsm_os_segment_sweep(name, &removed);
    if (dsm_os_segment_size(name, &bytes) == DSM_NO_CLUSTER)
      dsm_fetch_and_acq_rel_u64(bits_of(space, entry), ~(bits & -bits));
  }
}

dsm_status dsm_array_notifier_create(dsm_call *call, uint32_t entry, dsm_array_notifier *out) {
  const dsm_space *space = call->space;
  /* A stopping cluster removes its names under this lock, and would miss a later one. */
  if (dsm_load_acquire_u32(&dsm_space_control(space)->state) == DSM_STATE_STOPPING)
    return dsm_fail(call, DSM_CLOSED, "the cluster is stopping", -1, -1, 0, 0);
  sweep_locked(space, entry);
  uint64_t unused = ~dsm_load_acquire_u64(bits_of(space, entry));
  if (!unused)
    return dsm_fail(call, DSM_TOO_MANY, "notifiers per array", -1, -1, DSM_ARRAY_NOTIFIERS_MAX, 0);
  out->entry = entry;
  format_name(out->file_name, space, entry, unused);
  dsm_fetch_or_acq_rel_u64(bits_of(space, entry), unused & -unused);
  dsm_fence_seq_cst();
  DSM_CRASH_POINT("notifier.reserved");
  dsm_os_segment_unlink(out->file_name); /* exists only if its bit was corrupted */
  dsm_backing_prepare(call, DSM_PAGE_BYTES);
  dsm_status status = dsm_os_named_semaphore_create(out->file_name, &out->file);
  if (status == DSM_OK) dsm_user_share(space, &out->file);
  return dsm_fail_if_full(call, status, "no space for a notifier", -1, DSM_PAGE_BYTES);
}

void dsm_array_notifier_close(dsm_call *call, dsm_array_notifier *notifier) {
  dsm_os_segment_unlink_own(notifier->file_name, &notifier->file);
  dsm_os_segment_close(&notifier->file);
  dsm_array_notifiers_sweep(call, notifier->entry);
}

void dsm_array_notifiers_post(const dsm_space *space, uint32_t entry) {
  char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
  if (entry >= DSM_ARRAYS_MAX) return;
  for (uint64_t bits = dsm_load_seq_cst_u64(bits_of(space, entry)); bits; bits &= bits - 1) {
    format_name(name, space, entry, bits);
    dsm_os_named_semaphore_post(name);
  }
}

/* If the lock is busy, the bits stay set until the next sweep. That only costs writers time. */
void dsm_array_notifiers_sweep(dsm_call *call, uint32_t entry) {
  dsm_call own = dsm_call_make(call->space, call->wait_ms);
  if (!dsm_load_acquire_u64(bits_of(own.space, entry)) || dsm_registry_take(&own) != DSM_OK) return;
  sweep_locked(own.space, entry);
  dsm_registry_drop(&own);
}

void dsm_array_notifiers_unlink(const dsm_space *space, uint32_t entry) {
  char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
  uint64_t all = dsm_load_acquire_u64(bits_of(space, entry));
  for (uint64_t bits = all; bits; bits &= bits - 1) {
    format_name(name, space, entry, bits);
    dsm_os_segment_unlink(name);
  }
  if (all) dsm_store_release_u64(bits_of(space, entry), 0);
}
