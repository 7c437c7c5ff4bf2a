/* Polls the files of arrays and starts their repair. */
#include "array_watch.h"

#include <string.h>

#include "../array/array_directory.h"
#include "../array/array_repair.h"

#define VISITS_MAX 64u /* arrays per poll, which bounds the cost of one poll */
#define PAUSE_NS 1000000000u
#define PAUSE_FACTOR 10u

static void repair(dsm_array_seen *seen, dsm_call *call, uint32_t entry, uint64_t number) {
  dsm_array_repaired done;
  uint64_t started_ns = dsm_os_monotonic_ns();
  if (started_ns < seen->again_ns || call->space->config.detection.recovery == DSM_ON_DEATH_NOTHING)
    return;
  dsm_status status = dsm_array_repair(call, entry, number, &done);
  uint64_t now_ns = dsm_os_monotonic_ns();
  if (status == DSM_NO_REPLICAS) *seen = (dsm_array_seen){.number = number};
  if (status == DSM_OK || status == DSM_RETRY || status == DSM_NO_REPLICAS) return;
  seen->again_ns = now_ns + PAUSE_NS + PAUSE_FACTOR * (now_ns - started_ns);
}

static void check_array(dsm_array_seen *seen, dsm_call *call, uint32_t entry) {
  dsm_array array;
  uint64_t number = dsm_array_current(call->space, entry);
  if (!number || (seen->number == number && seen->copies == 0)) return;
  if (seen->number == number && dsm_array_named(call->space, number, seen->copies, seen->bytes))
    return;
  dsm_status status = dsm_array_inspect(call, entry, number, &array);
  bool sound = status == DSM_OK && array.lost == 0 && array.unnamed == 0 &&
               (dsm_array_words_valid(&array) || dsm_array_words_valid(&array));
  if (sound) {
    *seen = (dsm_array_seen){
        .number = number, .bytes = array.segments[0].bytes, .copies = array.geometry.copies};
  }
  if (status == DSM_OK) dsm_array_close(&array);
  if (!sound && status != DSM_RETRY && status != DSM_OS) repair(seen, call, entry, number);
}

void dsm_array_watch_poll(dsm_array_watch *watch, dsm_cluster *cluster, bool deep,
                          const dsm_atomic_u32 *stop) {
  dsm_space *space = &cluster->space;
  uint32_t entries = dsm_array_entries(space);
  if (deep) memset(watch->seen, 0, sizeof watch->seen);
  for (uint32_t visited = 0; visited < entries && (deep || visited < VISITS_MAX); visited++) {
    if (dsm_load_acquire_u32(stop) == 1 || !dsm_cluster_running(cluster)) return;
    if (++watch->next >= entries) watch->next = 0;
    dsm_call call = dsm_call_make(space, DSM_LOCK_SLICE_MS);
    check_array(&watch->seen[watch->next], &call, watch->next);
  }
}
