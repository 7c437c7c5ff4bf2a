/* Records the node command, starts replacement nodes, and reaps them. */
#include "spawner.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "../base/crash.h"
#include "../mem/nodes.h"
#include "coordinator.h"
#include "file_locks.h"
#include "lifetime.h"
#include "registry.h"
#include "report.h"
#include "restart.h"

#define MS 1000000ull
#define OVERDUE_NS (30000 * MS) /* deadline for joining */

typedef struct successor {
  dsm_os_process process; /* pid 0: no start in progress */
  uint32_t failed_starts;
  uint64_t started_ns, start_at_ns;
} successor;

struct dsm_spawner {
  char **command; /* with space for the node's number, "-1" and NULL */
  char **environment;
  unsigned words; /* length of the command as given */
  successor nodes[DSM_NODES_MAX];
};

static void free_list(char **list) {
  for (char **each = list; list && *each; each++) free(*each);
  free(list);
}

static char **copy_list(const char *const *list, unsigned extra, unsigned *count) {
  for (*count = 0; list[*count]; ++*count) continue;
  char **copy = calloc(*count + extra + 1, sizeof *copy);
  for (unsigned i = 0; copy && i < *count; i++) {
    copy[i] = strdup(list[i]);
    if (!copy[i]) {
      free_list(copy);
      return NULL;
    }
  }
  return copy;
}

static void dispose(struct dsm_spawner *spawner) {
  if (!spawner) return;
  free_list(spawner->command);
  free_list(spawner->environment);
  free(spawner);
}

dsm_status dsm_spawner_set(dsm_cluster *cluster, const char *const *command,
                           const char *const *environment) {
  unsigned unused;
  struct dsm_spawner *self = calloc(1, sizeof *self);
  if (!self) return DSM_OS;
  self->command = copy_list(command, 2, &self->words);
  self->environment = copy_list(environment, 0, &unused);
  if (!self->command || !self->environment) {
    dispose(self);
    return DSM_OS;
  }
  uint64_t former = dsm_exchange_acq_rel_u64(&cluster->next_spawner, (uintptr_t)self);
  dispose((struct dsm_spawner *)(uintptr_t)former);
  return DSM_OK;
}

/* Switches to the most recently set spawner. */
static void take_next(dsm_cluster *cluster) {
  if (!dsm_load_relaxed_u64(&cluster->next_spawner)) return;
  uint64_t next = dsm_exchange_acq_rel_u64(&cluster->next_spawner, 0);
  struct dsm_spawner *self = (struct dsm_spawner *)(uintptr_t)next;
  if (cluster->spawner) memcpy(self->nodes, cluster->spawner->nodes, sizeof self->nodes);
  dispose(cluster->spawner);
  cluster->spawner = self;
}

void dsm_spawner_close(dsm_cluster *cluster) {
  take_next(cluster);
  dispose(cluster->spawner);
}

static bool joined(const dsm_space *space, uint32_t node, const successor *next) {
  const dsm_participant_shm *slot = dsm_space_participant(space, 1 + node);
  return dsm_load_relaxed_u32(&slot->pid) == next->process.pid &&
         dsm_load_acquire_u32(&slot->kind) == DSM_PARTICIPANT_NODE;
}

/* A slot retains both fields after its process has exited. */
static bool was_ready(const dsm_space *space, uint32_t node, const successor *next) {
  const dsm_participant_shm *slot = dsm_space_participant(space, 1 + node);
  return dsm_load_acquire_u32(&slot->ready) == 1 &&
         dsm_load_relaxed_u32(&slot->pid) == next->process.pid;
}

/* The spawner never gives up, because no call would make it try again. */
static void plan_next_start(successor *next, bool ready, uint64_t now_ns) {
  dsm_restart restart = dsm_restart_decide(next->failed_starts, ready);
  *next =
      (successor){.failed_starts = restart.failed_starts, .start_at_ns = now_ns + restart.pause_ns};
}

/* Reaps a started process that has exited, and kills one that does not join in time. */
static void check_started_process(dsm_call *call, uint32_t node, successor *next, uint64_t now_ns) {
  int32_t status;
  bool late = now_ns - next->started_ns > OVERDUE_NS && !joined(call->space, node, next) &&
              !was_ready(call->space, node, next);
  if (late) {
    int descriptor = dsm_os_process_watch(&next->process);
    dsm_os_process_signal(&next->process, descriptor, DSM_OS_SIGNAL_KILL);
    dsm_os_close(descriptor);
  }
  if (!dsm_os_process_reap(&next->process, &status)) return;
  if (status != DSM_STATUS_UNKNOWN) dsm_report_exit(call, node, next->process.pid, status);
  plan_next_start(next, was_ready(call->space, node, next), now_ns);
}

/* `texts` must live as long as the command is used. */
static void complete(struct dsm_spawner *self, char texts[2][16], uint32_t node, int descriptor) {
  snprintf(texts[0], sizeof texts[0], "%u", node);
  snprintf(texts[1], sizeof texts[1], "%d", descriptor);
  self->command[self->words] = texts[0];
  self->command[self->words + 1] = texts[1];
}

static void start(struct dsm_spawner *self, uint32_t node, uint64_t now_ns) {
  successor *next = &self->nodes[node];
  char texts[2][16];
  complete(self, texts, node, -1);
  DSM_CRASH_POINT("spawner.starting");
  dsm_status status = dsm_os_process_start(self->command, self->environment, &next->process);
  DSM_CRASH_POINT("spawner.started");
  self->command[self->words] = NULL; /* do not retain pointers to this stack frame */
  next->started_ns = now_ns;
  if (status != DSM_OK) plan_next_start(next, false, now_ns);
}

/* A draining or leaving node needs no process. If deaths are only reported, an added node gets its
 * first process and no replacement. */
static bool wanted(dsm_call *call, uint32_t node) {
  const dsm_space *space = call->space;
  dsm_node_entry entry;
  if (dsm_nodes_read(call, node, &entry) != DSM_OK || entry.state != DSM_NODE_UP) return false;
  return space->config.detection.recovery != DSM_ON_DEATH_NOTHING ||
         dsm_load_relaxed_u64(&dsm_space_participant(space, 1 + node)->died_ns) == 0;
}

void dsm_spawner_replace(dsm_call *call, dsm_cluster *cluster, uint64_t now_ns) {
  take_next(cluster);
  struct dsm_spawner *self = cluster->spawner;
  if (!self) return;
  for (uint32_t node = 0; node < DSM_NODES_MAX; node++) {
    successor *next = &self->nodes[node];
    if (next->process.pid) check_started_process(call, node, next, now_ns);
    if (!next->process.pid && now_ns >= next->start_at_ns && wanted(call, node) &&
        dsm_node_coordinator_absent(call->space, node) &&
        dsm_registry_ended(call->space, 1 + node) && dsm_lifetime_needs_nodes(cluster))
      start(self, node, now_ns);
  }
}

static bool is_alive(const dsm_space *space, uint32_t participant) {
  uint32_t kind = dsm_load_acquire_u32(&dsm_space_participant(space, participant)->kind);
  return (kind == DSM_PARTICIPANT_OWNER || kind == DSM_PARTICIPANT_NODE) &&
         !dsm_registry_ended(space, participant);
}

bool dsm_spawner_due(const dsm_space *space) {
  for (uint32_t i = 0; i <= DSM_NODES_MAX; i++)
    if (is_alive(space, i)) return false;
  return true;
}

dsm_status dsm_spawner_begin(dsm_call *call, dsm_cluster *cluster) {
  take_next(cluster);
  struct dsm_spawner *self = cluster->spawner;
  const dsm_space *space = call->space;
  char texts[2][16];
  uint32_t node = 0;
  while (node < DSM_NODES_MAX && !wanted(call, node)) node++;
  if (!self || node == DSM_NODES_MAX) return DSM_NOT_FOUND;
  /* A process that joins as this node after this check changes the incarnation. */
  const dsm_atomic_u32 *incarnation = &dsm_space_participant(space, 1 + node)->incarnation;
  uint32_t former = dsm_load_acquire_u32(incarnation);
  if (!dsm_spawner_due(space)) return DSM_EXISTS;
  complete(self, texts, node, DSM_OS_LOCK_DESCRIPTOR);
  dsm_status status = dsm_os_process_release(&space->control, DSM_FILE_LOCK_STARTING + node,
                                             incarnation, former, self->command, self->environment);
  self->command[self->words] = NULL;
  return status;
}
