/* The driver's loop: deliver messages, start and release members, serve clients, sleep. */
#include "driver.h"

#include <stdlib.h>

#include "../consensus/trace.h"
#include "../mem/region_record.h"
#include "../replica/link.h"
#include "background.h"
#include "transport.h"

#define MEMBERS_MAX DSM_REGIONS_MAX
#define POLL_US 20000u   /* interval for rechecking which members belong to this node */
#define ALERT_US 500000u /* after input, wake for those checks this long; later, only when woken */
#define TAKE_OVER_US 3000u   /* time for other drivers to notice an exit too */
#define REOPEN_US 1000000u   /* delay before a member that failed to start tries again */
#define HUNG_NS 100000000ull /* a request this old counts as neglected by its member */
#define HUNG_TRIPS 4u        /* plus this many round trips */
#define AGAIN_US 20000u      /* delay before a proposal or a read is repeated */
#define IDLE_MS 100u
#define BUSY_ROUNDS 64u
#define MESSAGES_AT_ONCE 256u

#define SOCKET (DSM_TRANSPORT_INBOX + 1u) /* the socket's poller tag */

struct dsm_driver {
  dsm_cluster *cluster;
  dsm_space *space;
  dsm_background background;
  unsigned node;
  bool custom;
  uint64_t self; /* the `driver` word of the members that this thread drives */
  int socket, poller;
  uint64_t poll_us, alert_us;
  dsm_transport *transport;
  uint32_t member_count;
  dsm_member *members[MEMBERS_MAX];
};

static uint64_t now_us(void) {
  return dsm_os_monotonic_ns() / 1000;
}

static bool is_for(const dsm_region_shm *record, bool custom) {
  return record && record->protocol != DSM_PROTOCOL_DIRECT &&
         (record->protocol == DSM_PROTOCOL_CUSTOM) == custom;
}

bool dsm_driver_wanted(const dsm_space *space, bool custom, uint64_t *regions) {
  dsm_call call = dsm_call_make((dsm_space *)(uintptr_t)space, 0);
  uint64_t count;
  if (dsm_region_count(&call, &count) != DSM_OK) return false;
  for (; *regions < count; ++*regions) {
    if (is_for(dsm_region_record(space, (uint32_t)*regions), custom)) return true;
  }
  return false;
}

static bool transport(void *context, dsm_member *member, dsm_message *message) {
  return dsm_transport_send(((dsm_driver *)context)->transport, member, message);
}

static dsm_member *member_at(dsm_driver *self, uint16_t region, unsigned replica) {
  for (uint32_t i = 0; i < self->member_count; i++)
    if (self->members[i]->group.region == region && self->members[i]->replica == replica)
      return self->members[i];
  return NULL;
}

static void deliver(dsm_driver *self, const dsm_message *message) {
  dsm_member *member = member_at(self, message->region, message->to);
  if (!member || !member->state || message->epoch != member->epoch ||
      message->from >= member->group.replica_count)
    return;
  dsm_trace(member, message, dsm_os_monotonic_ns());
  member->protocol->receive(member, message, now_us());
}

/* Delivers the received messages. True if there were any. */
static bool read_messages(dsm_driver *self) {
  dsm_message message;
  bool has_input = false;
  for (unsigned i = 0; i < MESSAGES_AT_ONCE && dsm_transport_receive(self->transport, &message);
       i++) {
    deliver(self, &message);
    has_input = true;
  }
  return has_input;
}

/* ---- members ---- */

static bool is_gone(const dsm_space *space, uint64_t driver) {
  dsm_os_process process;
  dsm_sync_party party = dsm_driver_party(driver);
  uint32_t participant = dsm_sync_party_participant(party);
  if (!party || participant >= DSM_PARTICIPANTS_MAX) return true;
  uint32_t incarnation =
      dsm_load_acquire_u32(&dsm_space_participant(space, participant)->incarnation);
  return dsm_sync_party_make(participant, incarnation) != party ||
         !dsm_space_living(space, participant, &process);
}

static const dsm_protocol *protocol_of(const dsm_driver *self, uint8_t id) {
  const dsm_protocol *const protocols[] = {[DSM_PROTOCOL_RAFT] = &dsm_raft_protocol,
                                           [DSM_PROTOCOL_PAXOS] = &dsm_paxos_protocol,
                                           [DSM_PROTOCOL_TWO_PHASE_COMMIT] =
                                               &dsm_two_phase_protocol,
                                           [DSM_PROTOCOL_CUSTOM] = self->cluster->custom};
  return id < sizeof protocols / sizeof *protocols ? protocols[id] : NULL;
}

static void resign(dsm_driver *self, uint32_t index) {
  dsm_member *member = self->members[index];
  dsm_member_shm *words = dsm_member_words(member);
  dsm_member_close(member);
  if (dsm_load_relaxed_u64(&words->driver) == self->self) dsm_store_release_u64(&words->driver, 0);
  self->members[index] = self->members[--self->member_count];
  free(member);
}

static void start_member(dsm_driver *self, const dsm_group *group, unsigned replica) {
  dsm_member_shm *words = &group->replicas[replica].state->member;
  uint64_t before = dsm_load_acquire_u64(&words->driver);
  const dsm_protocol *protocol = protocol_of(self, group->protocol);
  if (!protocol || before == self->self || self->member_count == MEMBERS_MAX ||
      !is_gone(self->space, before))
    return;
  dsm_member *member = calloc(1, sizeof *member);
  if (!member) return;
  if (!dsm_cas_acq_rel_u64(&words->driver, &before, self->self)) {
    free(member);
    return;
  }
  *member = (dsm_member){.protocol = protocol,
                         .space = self->space,
                         .send = transport,
                         .driver = self,
                         .stopping = &self->background.stop,
                         .group = *group,
                         .replica = replica};
  self->members[self->member_count++] = member;
  dsm_status status = dsm_member_open(member, now_us());
  if (status == DSM_RETRY)
    resign(self, self->member_count - 1); /* retry at the next check */
  else if (status != DSM_OK)
    member->wake_us = now_us() + REOPEN_US; /* its saved state may just be under repair */
}

static bool is_over(const dsm_driver *self, const dsm_member *member) {
  uint32_t joined = dsm_load_relaxed_u32(&member->group.replicas[member->replica].state->joined);
  return dsm_group_driver(self->space, &member->group, member->replica) != self->node ||
         member->epoch != dsm_member_epoch_wanted(member) || member->epoch != joined ||
         (!member->state && !self->custom && now_us() > member->wake_us);
}

/* Starts the members that have moved to this node, and releases those that have moved away. */
static void update_members(dsm_driver *self) {
  const dsm_space *space = self->space;
  dsm_call call = dsm_call_make(self->space, DSM_LOCK_SLICE_MS);
  uint64_t count;
  self->poll_us = now_us() + POLL_US;
  for (uint32_t i = self->member_count; i-- > 0;)
    if (is_over(self, self->members[i]))
      resign(self, i);
    else
      dsm_member_republish(self->members[i]);
  if (dsm_region_count(&call, &count) != DSM_OK) return;
  for (uint32_t region = 0; region < count; region++) {
    const dsm_region_shm *record = dsm_region_record(space, region);
    dsm_group group = {0};
    if (!is_for(record, self->custom)) continue;
    for (unsigned replica = 0; replica < record->replica_count; replica++) {
      group.replica_count = record->replica_count;
      memcpy(group.nodes, record->replica_nodes, sizeof group.nodes);
      if (dsm_group_driver(space, &group, replica) != self->node ||
          member_at(self, (uint16_t)region, replica))
        continue;
      dsm_group full_group;
      self->alert_us = now_us() + ALERT_US;
      if (dsm_group_open(&call, (uint16_t)region, &full_group) == DSM_OK)
        start_member(self, &full_group, replica);
    }
  }
}

/* Whether that member's next request is still waiting although it could have been decided. */
static bool is_request_overdue(const dsm_member *member, unsigned replica) {
  dsm_op next;
  const dsm_member_shm *words = &member->group.replicas[replica].state->member;
  return !dsm_member_is_driven(member, replica) ||
         dsm_load_relaxed_u64(&words->view) == DSM_MEMBER_HALTED ||
         (dsm_oplog_read(&member->group, DSM_REQUESTS(replica), member->positions[replica],
                         &next) == DSM_OK &&
          dsm_os_monotonic_ns() >
              next.written_ns + HUNG_NS + HUNG_TRIPS * member->round_trip_us * 1000);
}

/* Whether this member proposes the requests of the given one: its own, or neglected requests of a
 * reachable member. */
static bool is_responsible_for(const dsm_member *member, unsigned replica) {
  if (replica == member->replica) return true;
  if (!is_request_overdue(member, replica)) return false;
  const dsm_space *space = member->space;
  return dsm_links_clean(space) ||
         !dsm_link_get(space, dsm_group_driver(space, &member->group, replica),
                       dsm_group_driver(space, &member->group, member->replica))
              .cut;
}

/* Proposes the clients' pending requests. True if there were new ones. */
static bool propose(dsm_member *member, uint64_t now) {
  bool has_input = false;
  for (unsigned replica = 0; replica < member->group.replica_count && member->state; replica++) {
    uint64_t tail = 0;
    dsm_call call = dsm_call_make(member->space, 0);
    if (dsm_oplog_tail(&call, &member->group.logs[DSM_REQUESTS(replica)], &tail) != DSM_OK ||
        tail <= member->positions[replica] ||
        (tail <= member->proposed[replica] && now <= member->proposed_us[replica] + AGAIN_US))
      continue;
    if (!is_responsible_for(member, replica)) {
      member->proposed[replica] = 0;
      continue;
    }
    has_input |= tail > member->proposed[replica];
    member->proposed[replica] = tail;
    member->proposed_us[replica] = now;
    member->protocol->propose(member, (dsm_cut){tail, (uint8_t)replica}, now);
  }
  return has_input;
}

/* Serves a member's clients and timers. True if there was new work. */
static bool serve(dsm_member *member) {
  dsm_member_shm *words = dsm_member_words(member);
  uint64_t now = now_us(), reads = dsm_load_acquire_u64(&words->reads);
  if (DSM_UNLIKELY(member->state_lost) && member->state) {
    member->protocol->close(member);
    dsm_member_halt(member);
    member->wake_us = now + REOPEN_US;
  }
  dsm_member_measure_links(member);
  bool busy = member->state && propose(member, now);
  if (dsm_load_relaxed_u64(&words->answered) >= member->reads_requested)
    member->reads_requested = 0;
  if (member->state && reads > dsm_load_relaxed_u64(&words->answered) &&
      (member->reads_requested == 0 || now > member->reads_us + AGAIN_US)) {
    member->reads_requested = reads;
    member->reads_us = now;
    member->protocol->read(member, reads, now);
  }
  if (member->state && now >= member->wake_us) member->protocol->tick(member, now);
  return busy;
}

static void set_asleep(dsm_driver *self, uint32_t value) {
  for (uint32_t i = 0; i < self->member_count; i++)
    dsm_store_relaxed_u32(&dsm_member_words(self->members[i])->asleep, value);
  dsm_fence_seq_cst(); /* either a client sees this flag, or this thread sees its work */
}

/* ---- the thread --------------------------------------------------------------------------------
 */

static void report_death(dsm_driver *self, uint32_t participant) {
  uint64_t ended = dsm_transport_forget(self->transport, participant);
  /* A stale notification: a new process has the slot. */
  if (!ended || !is_gone(self->space, ended)) return;
  self->poll_us = now_us() + TAKE_OVER_US;
  for (uint32_t i = 0; i < self->member_count; i++) {
    dsm_member *member = self->members[i];
    for (unsigned replica = 0; member->state && replica < member->group.replica_count; replica++) {
      dsm_member_shm *words = &member->group.replicas[replica].state->member;
      uint64_t driver = ended;
      if (replica == member->replica || dsm_load_acquire_u64(&words->driver) != ended) continue;
      member->protocol->died(member, replica, now_us());
      dsm_cas_acq_rel_u64(&words->driver, &driver, 0);
    }
  }
}

static uint32_t sleep_ms(const dsm_driver *self) {
  uint64_t now = now_us(), until = now + IDLE_MS * 1000;
  if (now < self->alert_us && self->poll_us < until) until = self->poll_us;
  for (uint32_t i = 0; i < self->member_count; i++) {
    const dsm_member *member = self->members[i];
    if (!member->state) continue;
    if (member->wake_us < until) until = member->wake_us;
    for (unsigned replica = 0; replica < member->group.replica_count; replica++)
      if (member->proposed[replica] > member->positions[replica] &&
          member->proposed_us[replica] + AGAIN_US < until)
        until = member->proposed_us[replica] + AGAIN_US;
  }
  uint64_t due = dsm_transport_due_ns(self->transport) / 1000;
  if (due < until) until = due;
  return until > now ? (uint32_t)((until - now + 999) / 1000) : 0;
}

static void run(void *argument) {
  dsm_driver *self = argument;
  uint32_t tags[DSM_NODES_MAX];
  dsm_os_thread_prompt();
  while (!dsm_background_stopping(&self->background)) {
    bool busy = false;
    if (now_us() >= self->poll_us && dsm_cluster_running(self->cluster)) update_members(self);
    for (uint32_t i = 0; i < BUSY_ROUNDS; i++) {
      busy = read_messages(self);
      for (uint32_t at = 0; at < self->member_count; at++) busy |= serve(self->members[at]);
      if (!busy) break;
    }
    if (busy) continue;
    set_asleep(self, 1);
    for (uint32_t at = 0; at < self->member_count; at++) busy |= serve(self->members[at]);
    if (!busy) {
      unsigned count = dsm_os_poller_wait(self->poller, tags, DSM_NODES_MAX, sleep_ms(self));
      for (unsigned i = 0; i < count; i++) {
        if (tags[i] != DSM_TRANSPORT_INBOX) self->alert_us = now_us() + ALERT_US;
        if (tags[i] == SOCKET) dsm_os_wakeup_socket_clear(self->socket);
        if (tags[i] >= DSM_TRANSPORT_PEERS) report_death(self, tags[i] - DSM_TRANSPORT_PEERS);
      }
    }
    set_asleep(self, 0);
  }
  while (self->member_count) resign(self, self->member_count - 1);
}

static void dispose(dsm_driver *self) {
  dsm_transport_close(self->transport);
  dsm_os_close(self->socket);
  dsm_os_close(self->poller);
  free(self);
}

dsm_driver *dsm_driver_open(dsm_cluster *cluster, unsigned node, bool custom) {
  dsm_driver *self = calloc(1, sizeof *self);
  if (!self) return NULL;
  self->cluster = cluster;
  self->space = &cluster->space;
  self->node = node;
  self->custom = custom;
  self->poller = dsm_os_poller_open();
  self->socket =
      dsm_os_wakeup_socket_open(dsm_driver_socket(self->space, self->space->participant, custom));
  if (self->poller >= 0) self->transport = dsm_transport_open(self->space, node, self->poller);
  if (self->transport) self->self = dsm_transport_address(self->transport);
  /* A forked child of the previous process may still hold the socket. The driver then polls. */
  if (self->socket >= 0) dsm_os_poller_add(self->poller, self->socket, SOCKET);
  if (self->transport && dsm_background_start(&self->background, run, self) == DSM_OK) return self;
  dispose(self);
  return NULL;
}

void dsm_driver_wake(const dsm_driver *driver) {
  uint64_t socket = dsm_driver_socket(driver->space, driver->space->participant, driver->custom);
  dsm_os_wakeup_socket_wake(&socket, 1);
}

void dsm_driver_close(dsm_driver *driver) {
  if (!driver) return;
  dsm_store_release_u32(&driver->background.stop, 1);
  dsm_driver_wake(driver);
  dsm_background_stop(&driver->background);
  dispose(driver);
}
