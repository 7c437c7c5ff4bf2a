/* Opens, polls and closes the descriptors that report process exits. */
#include "watch.h"

#include "registry.h"

#define STOP_TAG DSM_PARTICIPANTS_MAX
#define WAKEUP_TAG (DSM_PARTICIPANTS_MAX + 1)
#define THREADS_TAG (DSM_PARTICIPANTS_MAX + 2)
#define TAGS_MAX 64u
#define DESCRIPTORS_END 256u /* clients in later slots are polled */
#define POLLS_PER_REFRESH 32u

/* Initializes entries as slots come into use, so that a small cluster touches few of them. */
static void cover(dsm_watch *watch, uint32_t slots) {
  for (; watch->used < slots; watch->used++)
    watch->participants[watch->used] = (dsm_watched){.descriptor = -1, .threads = {-1, -1}};
}

dsm_status dsm_watch_open(dsm_watch *watch, const dsm_space *space) {
  watch->used = 0;
  watch->turn = space->participant; /* service threads start with different clients */
  cover(watch, 1 + DSM_NODES_MAX);
  watch->stop = dsm_os_event_open();
  watch->poller = dsm_os_poller_open();
  /* Without a wakeup socket, new participants are noticed at the next heartbeat. */
  watch->wakeup = dsm_os_wakeup_socket_open(dsm_registry_wakeup_socket(space, space->participant));
  if (watch->stop < 0 || watch->poller < 0) return DSM_OS;
  if (watch->wakeup >= 0) dsm_os_poller_add(watch->poller, watch->wakeup, WAKEUP_TAG);
  return dsm_os_poller_add(watch->poller, watch->stop, STOP_TAG) ? DSM_OK : DSM_OS;
}

static void forget(dsm_watch *watch, int *descriptor) {
  dsm_os_poller_remove(watch->poller, *descriptor);
  dsm_os_close(*descriptor);
  *descriptor = -1;
}

static void unwatch(dsm_watch *watch, uint32_t participant) {
  forget(watch, &watch->participants[participant].descriptor);
  for (unsigned i = 0; i < 2; i++) forget(watch, &watch->participants[participant].threads[i]);
}

void dsm_watch_close(dsm_watch *watch) {
  for (uint32_t i = 0; i < watch->used && watch->poller >= 0; i++) unwatch(watch, i);
  dsm_os_close(watch->poller);
  dsm_os_close(watch->wakeup);
  dsm_os_close(watch->stop);
}

static void begin(dsm_watch *watch, const dsm_participant_shm *slot, uint32_t participant,
                  bool polled) {
  dsm_watched *entry = &watch->participants[participant];
  dsm_os_process process = dsm_participant_process(slot);
  entry->process = process;
  entry->descriptor = polled ? -1 : dsm_os_process_watch(&process);
  if (entry->descriptor >= 0 && dsm_os_poller_add(watch->poller, entry->descriptor, participant))
    return;
  /* The process has exited or no descriptor is available. Poll it at each heartbeat instead. */
  dsm_os_close(entry->descriptor);
  entry->descriptor = -1;
  entry->over = !dsm_os_process_alive(&process);
}

/* Service threads start after their process has joined. Each is opened at most once. */
static void meet_threads(dsm_watch *watch, const dsm_participant_shm *slot, uint32_t participant) {
  dsm_watched *entry = &watch->participants[participant];
  if (entry->descriptor < 0 || participant > DSM_NODES_MAX) return;
  for (unsigned i = 0; i < 2; i++) {
    uint32_t number = dsm_load_acquire_u32(&slot->threads[i]);
    if (number == entry->numbers[i]) continue;
    dsm_os_process process = dsm_participant_process(slot);
    forget(watch, &entry->threads[i]);
    entry->numbers[i] = number;
    entry->threads[i] = number ? dsm_os_thread_watch(&process, number) : -1;
    uint32_t tag = THREADS_TAG + 2 * participant + i;
    if (entry->threads[i] >= 0 && !dsm_os_poller_add(watch->poller, entry->threads[i], tag))
      forget(watch, &entry->threads[i]);
  }
}

void dsm_watch_refresh(dsm_watch *watch, const dsm_space *space, dsm_watch_death *on_death,
                       void *context) {
  uint32_t high = dsm_load_acquire_u32(&dsm_space_control(space)->participants_high);
  if (high > space->layout.slot_max) high = space->layout.slot_max;
  cover(watch, high);
  uint32_t groups =
      high > DESCRIPTORS_END ? (high - DESCRIPTORS_END - 1) / POLLS_PER_REFRESH + 1 : 1;
  uint32_t group = watch->turn++ % groups;
  for (uint32_t i = 0; i < high; i++) {
    bool polled = i >= DESCRIPTORS_END && i >= space->layout.clients_first;
    if (polled && (i - DESCRIPTORS_END) / POLLS_PER_REFRESH != group) continue;
    const dsm_participant_shm *slot = dsm_space_participant(space, i);
    dsm_watched *entry = &watch->participants[i];
    uint32_t kind = dsm_load_acquire_u32(&slot->kind);
    uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
    bool wanted =
        i != space->participant && kind != DSM_PARTICIPANT_FREE && kind != DSM_PARTICIPANT_DEAD;
    bool known = entry->descriptor >= 0 || entry->over;
    if (!known || !wanted || entry->incarnation != incarnation) {
      if (known) unwatch(watch, i);
      *entry = (dsm_watched){.descriptor = -1, .threads = {-1, -1}, .incarnation = incarnation};
      if (wanted) begin(watch, slot, i, polled);
      if (entry->over) on_death(context, i, incarnation, DSM_ENDING_OVER, dsm_os_monotonic_ns());
    }
    meet_threads(watch, slot, i);
  }
}

/* Handles a service thread's exit. A thread that stopped normally has cleared its id. */
static void handle_thread(dsm_watch *watch, const dsm_space *space, uint32_t tag,
                          dsm_watch_death *on_death, void *context, uint64_t noticed_ns) {
  uint32_t participant = (tag - THREADS_TAG) / 2, i = (tag - THREADS_TAG) % 2;
  dsm_watched *entry = &watch->participants[participant];
  const dsm_participant_shm *slot = dsm_space_participant(space, participant);
  bool exiting = dsm_load_acquire_u32(&slot->threads[i]) == entry->numbers[i] &&
                 dsm_load_relaxed_u32(&slot->incarnation) == entry->incarnation;
  forget(watch, &entry->threads[i]);
  if (exiting && !entry->over)
    on_death(context, participant, entry->incarnation, DSM_ENDING_STARTED, noticed_ns);
}

bool dsm_watch_wait(dsm_watch *watch, const dsm_space *space, uint32_t wait_ms,
                    dsm_watch_death *on_death, void *context) {
  uint32_t tags[TAGS_MAX];
  unsigned count = dsm_os_poller_wait(watch->poller, tags, TAGS_MAX, wait_ms);
  uint64_t noticed_ns = dsm_os_monotonic_ns();
  bool stop = false;
  for (unsigned i = 0; i < count; i++) {
    uint32_t tag = tags[i];
    stop |= tag == STOP_TAG;
    if (tag == WAKEUP_TAG) dsm_os_wakeup_socket_clear(watch->wakeup);
    if (tag >= THREADS_TAG) handle_thread(watch, space, tag, on_death, context, noticed_ns);
    if (tag >= DSM_PARTICIPANTS_MAX) continue;
    watch->participants[tag].over = true;
    unwatch(watch, tag);
    on_death(context, tag, watch->participants[tag].incarnation, DSM_ENDING_OVER, noticed_ns);
  }
  return !stop;
}
