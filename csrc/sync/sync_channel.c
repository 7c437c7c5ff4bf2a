/* Decides when a channel's record has expired or can be reused. Corrupt words retain it. */
#include "sync_channel.h"

#include "sync_limit.h"

static uint64_t now_ms(void) {
  return dsm_os_monotonic_ns() / 1000000;
}

static bool word_is(const dsm_space *space, const dsm_atomic_u64 *word, uint64_t value) {
  bool ok;
  return dsm_sync_get(space, word, &ok) == value && ok;
}

void dsm__sync_channel_init(const dsm_space *space, const dsm_sync *sync) {
  dsm_atomic_u64 *words = sync->record->words;
  for (unsigned word = 0; word < DSM_SYNC_CHANNEL_TTL; word++) dsm_sync_set(space, &words[word], 0);
  dsm_sync_set(space, &words[DSM_SYNC_CHANNEL_TTL], sync->settings[DSM_SYNC_CHANNEL_FIRST_TTL]);
  dsm_sync_set(space, &words[DSM_SYNC_CHANNEL_MAX_BYTES],
               sync->settings[DSM_SYNC_CHANNEL_FIRST_MAX_BYTES]);
  for (unsigned word = 0; word < DSM_SYNC_CHANNEL_FAR_WORDS; word++)
    dsm_sync_channel_far_set(space, sync->record, word, 0);
  dsm__sync_channel_note_closing(space, sync->record);
}

void dsm__sync_channel_note_closing(const dsm_space *space, dsm_sync_shm *record) {
  dsm_sync_set(space, &record->words[DSM_SYNC_CHANNEL_CLOSED], now_ms());
}

bool dsm__sync_channel_keeps(const dsm_space *space, dsm_sync_shm *record) {
  const dsm_atomic_u64 *bound = &record->words[DSM_SYNC_CHANNEL_MAX_BYTES];
  return (!word_is(space, bound, DSM_SYNC_CHANNEL_SHARED) &&
          !word_is(space, bound, DSM_SYNC_CHANNEL_UNMANAGED)) ||
         record->settings[DSM_SYNC_CHANNEL_REPLICAS] != space->replicas ||
         !word_is(space, &record->words[DSM_SYNC_CHANNEL_STARTED], 0) ||
         !word_is(space, &record->words[DSM_SYNC_CHANNEL_TTL], 0) ||
         !word_is(space, dsm_sync_limit_word(record), DSM_SYNC_CHANNEL_HISTORY_DEFAULT);
}

bool dsm__sync_channel_has_messages(const dsm_space *space, uint32_t index) {
  bool ok;
  const dsm_sync_shm *record = dsm_space_sync(space, index);
  if (record->kind != DSM_SYNC_CHANNEL) return false;
  uint64_t dropped = dsm_sync_get(space, &record->words[DSM_SYNC_CHANNEL_DROPPED], &ok);
  return !ok || !word_is(space, &record->words[DSM_SYNC_CHANNEL_STARTED], dropped) ||
         dsm_sync_channel_far(space, record, DSM_SYNC_CHANNEL_NOTE);
}

bool dsm__sync_channel_ttl_passed(const dsm_space *space, uint32_t index) {
  bool ok;
  const dsm_sync_shm *record = dsm_space_sync(space, index);
  if (record->kind != DSM_SYNC_CHANNEL) return false;
  uint64_t ttl = dsm_sync_get(space, &record->words[DSM_SYNC_CHANNEL_TTL], &ok);
  if (!ok || ttl == 0) return false;
  uint64_t closed = dsm_sync_get(space, &record->words[DSM_SYNC_CHANNEL_CLOSED], &ok);
  return ok && now_ms() > closed + ttl;
}
