/* Arms, applies and recovers intents. */
#include "intent.h"

#include "../base/crash.h"
#include "../base/hash.h"
#include "decision.h"

/* A sum of independent products, which the CPU can overlap. The result is never 0. */
static inline uint64_t checksum(const dsm_intent_shm *intent, uint64_t count, uint64_t salt,
                                uint64_t decision, uint64_t decided) {
  uint64_t sum = dsm_hash_fold(count ^ 0x9FB21C651E98DF25ull, salt ^ 0x165667919E3779F9ull);
  sum += dsm_hash_fold(decision ^ 0xA0761D6478BD642Full, decided ^ 0xE7037ED1A0B428DBull);
  for (uint64_t i = 0; i < count; i++)
    sum += dsm_hash_fold(dsm_load_relaxed_u64(&intent->entries[i].locator) ^ 0x8EBC6AF09C88C6E3ull,
                         dsm_load_relaxed_u64(&intent->entries[i].value) ^
                             (0x589965CC75374CC3ull + i * 0x9E3779B97F4A7C16ull));
  return sum | 1;
}

static void apply_entries(const dsm_space *space, const dsm_intent_shm *intent, uint64_t count) {
  for (uint64_t i = 0; i < count; i++) {
    dsm_locator locator = dsm_load_relaxed_u64(&intent->entries[i].locator);
    uint8_t *base = dsm_space_base(space, dsm_locator_segment(locator));
    dsm_atomic_u64 *word = (dsm_atomic_u64 *)(void *)(base + dsm_locator_offset(locator));
    dsm_store_release_u64(word, dsm_load_relaxed_u64(&intent->entries[i].value));
    DSM_CRASH_POINT("intent.effect");
  }
}

dsm_status dsm_log_commit(dsm_log *log) {
  if (DSM_UNLIKELY(log->status != DSM_OK)) return log->status;
  dsm_intent_shm *intent = log->intent;
  dsm_store_relaxed_u64(&intent->count, log->count);
  DSM_CRASH_POINT("intent.filled");
  /* Checksum zeros instead of the decision words, so that corruption of those words is detected. */
  dsm_store_release_u64(&intent->armed, checksum(intent, log->count, log->salt, 0, 0));
  dsm_fence_release();
  DSM_CRASH_POINT("intent.armed");
  apply_entries(log->call->space, intent, log->count);
  dsm_store_release_u64(&intent->armed, 0);
  DSM_CRASH_POINT("intent.cleared");
  log->count = log->first = 0;
  return DSM_OK;
}

dsm_status dsm_intent_replay(dsm_call *call, dsm_intent_shm *intent, uint64_t salt) {
  uint64_t armed = dsm_load_acquire_u64(&intent->armed);
  if (dsm_decision_refers(intent)) return dsm_decision_replay(call, intent, salt);
  if (armed == 0) return DSM_OK;
  const dsm_space *space = call->space;
  uint64_t count = dsm_load_relaxed_u64(&intent->count);
  dsm_locator decision = dsm_load_relaxed_u64(&intent->decision);
  uint64_t decided = dsm_load_relaxed_u64(&intent->decided);
  if (count > DSM_INTENT_ENTRIES_MAX || checksum(intent, count, salt, decision, decided) != armed)
    return dsm_fail(call, DSM_CORRUPT, "checksum mismatch in an intent record", -1, -1, armed,
                    count);
  for (uint64_t i = 0; i < count; i++) {
    dsm_locator locator = dsm_load_relaxed_u64(&intent->entries[i].locator);
    if (!dsm_intent_word_fits(space, locator))
      return dsm_fail(call, DSM_CORRUPT, "an intent refers to an invalid address", -1, -1, locator,
                      count);
  }
  DSM_CRASH_POINT("replay.verified");
  apply_entries(space, intent, count);
  dsm_store_release_u64(&intent->armed, 0);
  DSM_CRASH_POINT("replay.cleared");
  return DSM_OK;
}

void dsm_intent_give_up(dsm_intent_shm *intent) {
  dsm_store_release_u64(&intent->armed, 0);
  dsm_store_release_u64(&intent->decision, 0);
  dsm_store_release_u64(&intent->decided, 0);
  dsm_store_release_u64(&intent->count, 0);
}

void dsm_intent_complete(dsm_call *call, dsm_intent_shm *intent, uint64_t salt) {
  if (dsm_intent_replay(call, intent, salt) != DSM_OK) dsm_intent_give_up(intent);
}
