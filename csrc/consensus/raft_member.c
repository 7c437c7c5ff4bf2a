/* Raft for a member: carries out the outputs of proto/raft.h.
 *
 * A log entry is a cut. The journal holds the vote with its term, the latest snapshot, and each
 * later entry under its index modulo the log's capacity. The commit index is learned again after a
 * restart. An entry that does not follow its predecessor was truncated, and is not loaded.
 *
 * There is one member per replica. A node that leaves passes its member, with the journal, to
 * another node, so the membership never changes. Regions use neither sessions nor leases.
 */
#include <stdlib.h>

#include "raft_message.h"

#define LOG_ENTRIES 4096u
#define SNAPSHOT_EVERY 256u /* so that the live entries fill a fraction of the journal */
#define OWN_MAX 64u
#define ELECTION_US 300000u /* the election timeout is one to two times this */
#define HEARTBEAT_US 100000u
#define TURN_US 5000u  /* delay between successive candidates after a leader's death */
#define FRESH_US 1000u /* poll interval while a new region's members are starting */

enum { SAVED_VOTE = 1, SAVED_SNAPSHOT = 2, SAVED_ENTRIES = 16 };

typedef struct saved_vote {
  uint64_t term, vote;
} saved_vote;

typedef struct saved_entry {
  uint64_t index, term, cut, kind;
  uint64_t before; /* term of the previous entry; a mismatch means truncation */
} saved_entry;

typedef struct raft_state {
  dsm_raft *raft;
  void *memory;
  dsm_raft_cuts_snapshot snapshot;
  /* Cuts that this leader has proposed in its term. */
  uint64_t led_term, proposed[DSM_GROUP_SIZE_MAX];
  uint64_t read_context, read_upto, read_index, read_us;
  unsigned leader;
  uint64_t campaign_us; /* when to campaign after the leader's exit; 0: never */
  bool fresh;           /* there has been no leader yet */
} raft_state;

/* ---- saved state ---- */

static void save_entry(dsm_member *member, const dsm_raft *raft, const dsm_raft_entry *entry) {
  saved_entry saved = {.index = entry->index, .term = entry->term, .kind = entry->kind};
  dsm_raft_term_at(raft, entry->index - 1, &saved.before);
  if (entry->payload_bytes == sizeof saved.cut)
    memcpy(&saved.cut, entry->payload, sizeof saved.cut);
  dsm_member_save(member, SAVED_ENTRIES + (uint32_t)(entry->index % LOG_ENTRIES), &saved,
                  sizeof saved);
}

/* Discards the entries that the snapshot has replaced. */
static void discard_entries(dsm_member *member, const raft_state *self) {
  dsm_raft_entry entry;
  uint64_t index = self->snapshot.index + 1;
  while (dsm_raft_entry_at(self->raft, index, &entry)) index++;
  for (; index <= self->snapshot.index + LOG_ENTRIES; index++)
    dsm_journal_discard(&member->journal, SAVED_ENTRIES + (uint32_t)(index % LOG_ENTRIES));
}

static void persist(dsm_member *member, raft_state *self, const dsm_raft_outputs *out) {
  if (out->persist_vote) {
    dsm_raft_state state;
    dsm_raft_state_get(self->raft, &state);
    saved_vote vote = {state.term, state.vote};
    dsm_member_save(member, SAVED_VOTE, &vote, sizeof vote);
  }
  if (out->persist_snapshot) {
    dsm_member_save(member, SAVED_SNAPSHOT, &self->snapshot, sizeof self->snapshot);
    discard_entries(member, self);
  }
  for (uint64_t i = out->persist_first; out->persist_entries && i <= out->persist_last; i++) {
    dsm_raft_entry entry;
    if (dsm_raft_entry_at(self->raft, i, &entry)) save_entry(member, self->raft, &entry);
  }
}

static dsm_status load(dsm_member *member, raft_state *self) {
  saved_vote vote;
  saved_entry saved;
  uint32_t length;
  uint64_t last_term = 0, index = 0;
  self->fresh = !dsm_member_has_saved_state(member);
  if (self->fresh) return DSM_OK;
  dsm_status status = dsm_member_load(member, SAVED_VOTE, &vote, sizeof vote, &length);
  if (status == DSM_NOT_FOUND) return DSM_NO_REPLICAS; /* the vote is always saved first */
  DSM_TRY(status);
  DSM_TRY(dsm_raft_load_vote(self->raft, vote.term, (uint8_t)vote.vote));
  status = dsm_member_load(member, SAVED_SNAPSHOT, &self->snapshot, sizeof self->snapshot, &length);
  if (status == DSM_OK) {
    dsm_raft_snapshot snapshot = dsm_raft_snapshot_of(member, &self->snapshot);
    DSM_TRY(dsm_raft_load_snapshot(self->raft, &snapshot));
    dsm_member_decide_all(member, self->snapshot.positions);
    index = snapshot.index;
    last_term = snapshot.term;
  } else if (status != DSM_NOT_FOUND) {
    return status;
  }
  for (index++;; index++) {
    status = dsm_member_load(member, SAVED_ENTRIES + (uint32_t)(index % LOG_ENTRIES), &saved,
                             sizeof saved, &length);
    if (status == DSM_NOT_FOUND) return DSM_OK;
    DSM_TRY(status);
    if (saved.index != index || saved.before != last_term) return DSM_OK;
    last_term = saved.term;
    dsm_raft_entry entry = dsm_raft_cut_entry(index, saved.term, saved.kind, &saved.cut);
    DSM_TRY(dsm_raft_load_entry(self->raft, &entry));
  }
}

/* ---- decisions ---- */

static void apply(dsm_member *member, raft_state *self, const dsm_raft_outputs *out) {
  if (out->apply_snapshot) dsm_member_decide_all(member, self->snapshot.positions);
  for (uint64_t i = out->apply_first; i && i <= out->apply_last; i++) {
    dsm_raft_entry entry;
    uint64_t cut;
    if (!dsm_raft_entry_at(self->raft, i, &entry) || entry.payload_bytes != sizeof cut) continue;
    memcpy(&cut, entry.payload, sizeof cut);
    dsm_member_decide(member, dsm_cut_unpack(cut));
  }
  if (out->apply_snapshot || (out->apply_first && out->apply_first <= out->apply_last))
    dsm_member_publish(member);
  for (uint32_t i = 0; i < out->read_count; i++)
    if (out->reads[i].context == self->read_context) self->read_index = out->reads[i].index;
}

static void serve_reads(dsm_member *member, raft_state *self, const dsm_raft_state *state) {
  if (!self->read_upto || !self->read_index || self->read_index > state->commit) return;
  dsm_member_answer(member, self->read_upto);
  self->read_upto = 0;
}

static void process_state(dsm_member *member, raft_state *self, uint64_t now_us) {
  dsm_raft_state state;
  dsm_raft_state_get(self->raft, &state);
  serve_reads(member, self, &state);
  unsigned leader = state.leader == DSM_RAFT_NONE ? DSM_GROUP_SIZE_MAX : state.leader;
  if (leader != self->leader) {
    self->leader = leader;
    self->campaign_us = 0;
    self->fresh = false;
    dsm_member_retry_proposals(member);
    member->reads_requested = 0;
    self->read_upto = 0;
  }
  dsm_member_publish_leader(member, state.term, leader);
  /* Heartbeats follow a fixed grid, so other events do not delay them and all groups share them. */
  uint64_t heartbeat_at_us = (now_us / (HEARTBEAT_US / 2) + 1) * (HEARTBEAT_US / 2);
  if (state.role != DSM_RAFT_LEADER)
    member->wake_us = state.election_at;
  else if (member->wake_us <= now_us || member->wake_us > heartbeat_at_us)
    member->wake_us = heartbeat_at_us;
  if (self->fresh && member->replica == 0) member->wake_us = now_us + FRESH_US;
  if (self->campaign_us && self->campaign_us < member->wake_us) member->wake_us = self->campaign_us;
}

static void process_outputs(dsm_member *member, uint64_t now_us) {
  raft_state *self = member->state;
  dsm_raft_message own[OWN_MAX];
  unsigned own_count = 0, next = 0;
  for (;;) {
    const dsm_raft_outputs *out = dsm_raft_outputs_get(self->raft);
    for (uint32_t i = 0; i < out->send_now_count; i++)
      dsm_raft_message_send(member, self->raft, &self->snapshot, &out->send_now[i]);
    persist(member, self, out);
    for (uint32_t i = 0; i < out->send_after_persist_count; i++) {
      const dsm_raft_message *message = &out->send_after_persist[i];
      if (message->target != member->replica)
        dsm_raft_message_send(member, self->raft, &self->snapshot, message);
      else if (own_count < OWN_MAX)
        own[own_count++] = *message;
    }
    apply(member, self, out);
    if (next == own_count) break;
    dsm_raft_step(self->raft, &own[next++], now_us);
    if (next == own_count) next = own_count = 0;
  }
  process_state(member, self, now_us);
}

/* Transfers leadership, if that was requested. */
static void transfer_if_requested(dsm_member *member, uint64_t now_us) {
  raft_state *self = member->state;
  dsm_atomic_u64 *request = &member->group.replicas[0].state->led_by;
  uint64_t wanted = dsm_load_relaxed_u64(request);
  if (DSM_LIKELY(wanted == 0) || self->leader != member->replica) return;
  dsm_cas_acq_rel_u64(request, &wanted, 0);
  if (wanted - 1 != member->replica && wanted <= member->group.replica_count &&
      dsm_raft_transfer(self->raft, (uint8_t)(wanted - 1), now_us) == DSM_OK)
    process_outputs(member, now_us);
}

static void compact_log(dsm_member *member, uint64_t now_us) {
  raft_state *self = member->state;
  dsm_raft_state state;
  dsm_raft_state_get(self->raft, &state);
  if (state.commit < state.first_index + SNAPSHOT_EVERY) return;
  if (dsm_raft_take_snapshot(self->raft, now_us) != DSM_OK) return;
  const dsm_raft_snapshot *taken = dsm_raft_last_snapshot(self->raft);
  self->snapshot = (dsm_raft_cuts_snapshot){.index = taken->index, .term = taken->term};
  memcpy(self->snapshot.positions, member->positions, sizeof member->positions);
  process_outputs(member, now_us);
  dsm_raft_compact(self->raft, self->snapshot.index - SNAPSHOT_EVERY / 2);
}

/* ---- the protocol ------------------------------------------------------------------------------
 */

static void raft_close(dsm_member *member) {
  raft_state *self = member->state;
  member->state = NULL;
  if (!self) return;
  free(self->memory);
  free(self);
}

static dsm_status raft_open(dsm_member *member, uint64_t now_us) {
  dsm_raft_config config = {.seed = dsm_os_random_u64(),
                            .election_timeout_us = ELECTION_US,
                            .heartbeat_us = HEARTBEAT_US,
                            .log_capacity = LOG_ENTRIES,
                            .payload_capacity_bytes = LOG_ENTRIES * sizeof(uint64_t) * 2,
                            .entries_per_message_max = DSM_RAFT_ENTRIES_SENT,
                            .payload_bytes_per_message_max =
                                DSM_RAFT_ENTRIES_SENT * sizeof(uint64_t),
                            .inflight_max = 64,
                            .message_capacity = 512,
                            .read_capacity = 16,
                            .node = (uint8_t)member->replica,
                            .pre_vote = true,
                            .check_quorum = true,
                            .membership = dsm_raft_membership_of(member)};
  raft_state *self = calloc(1, sizeof *self);
  if (!self) return DSM_OS;
  member->state = self;
  self->leader = DSM_GROUP_SIZE_MAX;
  self->read_context = dsm_os_random_u64();
  self->memory = malloc(dsm_raft_bytes(&config));
  dsm_status status = self->memory ? DSM_OK : DSM_OS;
  if (status == DSM_OK)
    status = dsm_raft_init(self->memory, dsm_raft_bytes(&config), &config, &self->raft);
  if (status == DSM_OK) status = load(member, self);
  if (status == DSM_OK) status = dsm_raft_start(self->raft, now_us);
  if (status != DSM_OK) {
    raft_close(member);
    return status;
  }
  /* A reopened journal lists replaced entries again, and would spill them to the store. */
  if (!self->fresh) discard_entries(member, self);
  process_outputs(member, now_us);
  return DSM_OK;
}

static bool is_learner(const dsm_member *member) {
  return dsm_raft_membership_of(member).learners >> member->replica & 1;
}

static bool election_is_due(const raft_state *self, uint64_t now_us) {
  dsm_raft_state state;
  dsm_raft_state_get(self->raft, &state);
  return now_us >= state.election_at;
}

/* A learner does this where a voter would campaign. It then repeats its requests as soon as it
 * hears from a leader, even if that is the same member. */
static void forget_leader(dsm_member *member, uint64_t now_us) {
  raft_state *self = member->state;
  dsm_raft_forget_leader(self->raft, now_us);
  process_outputs(member, now_us);
}

/* Makes this member a candidate immediately. Overriding the others' promise to the leader is safe,
 * because that leader has exited or never existed. */
static void campaign(dsm_member *member, uint64_t now_us) {
  if (is_learner(member)) {
    forget_leader(member, now_us);
    return;
  }
  raft_state *self = member->state;
  dsm_raft_state state;
  dsm_raft_state_get(self->raft, &state);
  dsm_raft_message now = {.kind = DSM_RAFT_TIMEOUT_NOW,
                          .source = (uint8_t)member->replica,
                          .target = (uint8_t)member->replica,
                          .term = state.term ? state.term : 1};
  if (dsm_raft_step(self->raft, &now, now_us) == DSM_OK) process_outputs(member, now_us);
}

static void raft_tick(dsm_member *member, uint64_t now_us) {
  raft_state *self = member->state;
  if (self->fresh &&
      member->replica == 0) { /* a new region elects its first leader without a timeout */
    unsigned driven = 0;
    for (unsigned replica = 0; replica < member->group.replica_count; replica++)
      driven += dsm_member_is_driven(member, replica);
    if (driven == member->group.replica_count) {
      self->fresh = false;
      campaign(member, now_us);
      return;
    }
  }
  if (self->campaign_us && now_us >= self->campaign_us) {
    self->campaign_us = 0;
    campaign(member, now_us);
  }
  dsm_raft_set_round_trip(self->raft, member->round_trip_us);
  if (is_learner(member) && election_is_due(self, now_us))
    forget_leader(member, now_us);
  else if (dsm_raft_tick(self->raft, now_us) == DSM_OK)
    process_outputs(member, now_us);
  compact_log(member, now_us);
  transfer_if_requested(member, now_us);
}

static void raft_propose(dsm_member *member, dsm_cut cut, uint64_t now_us) {
  raft_state *self = member->state;
  dsm_raft_state state;
  uint64_t packed = dsm_cut_pack(cut);
  dsm_raft_state_get(self->raft, &state);
  if (state.role != DSM_RAFT_LEADER) {
    if (state.leader != DSM_RAFT_NONE)
      dsm_member_send(member, state.leader, DSM_MESSAGE_PROPOSE, &packed, sizeof packed);
    return;
  }
  if (self->led_term != state.term) {
    self->led_term = state.term;
    memset(self->proposed, 0, sizeof self->proposed);
  }
  if (!dsm_member_has_requests(member, cut) || cut.upto <= self->proposed[cut.replica]) return;
  dsm_raft_entry entry = dsm_raft_cut_entry(0, 0, DSM_RAFT_COMMAND, &packed);
  if (dsm_raft_propose(self->raft, &entry, 1, now_us) != DSM_OK) return;
  self->proposed[cut.replica] = cut.upto;
  process_outputs(member, now_us);
}

static void raft_receive(dsm_member *member, const dsm_message *message, uint64_t now_us) {
  raft_state *self = member->state;
  dsm_raft_received in;
  if (message->kind == DSM_MESSAGE_PROPOSE) {
    uint64_t packed;
    if (message->bytes != DSM_MESSAGE_HEAD_BYTES + sizeof packed) return;
    memcpy(&packed, message->body, sizeof packed);
    raft_propose(member, dsm_cut_unpack(packed), now_us);
    return;
  }
  if (!dsm_raft_message_read(member, message, &in)) return;
  dsm_raft_cuts_snapshot ours = self->snapshot;
  bool is_snapshot = in.message.kind == DSM_RAFT_SNAPSHOT;
  if (is_snapshot) self->snapshot = in.point;
  dsm_raft_set_round_trip(self->raft, member->round_trip_us);
  dsm_status status = dsm_raft_step(self->raft, &in.message, now_us);
  if (is_snapshot && dsm_raft_last_snapshot(self->raft)->index != in.point.index)
    self->snapshot = ours;
  if (status == DSM_OK) process_outputs(member, now_us);
  compact_log(member, now_us); /* a follower may get no tick while it hears from its leader */
}

static void raft_read(dsm_member *member, uint64_t upto, uint64_t now_us) {
  raft_state *self = member->state;
  if (self->read_upto && now_us - self->read_us < ELECTION_US)
    return; /* the answer may be in transit */
  /* Repeat an open request with the same context, so that a late answer still counts. */
  if (!self->read_upto) {
    self->read_context++;
    self->read_upto = upto;
    self->read_index = 0;
  }
  self->read_us = now_us;
  if (dsm_raft_read_index(self->raft, self->read_context, now_us) == DSM_OK)
    process_outputs(member, now_us);
  else
    self->read_upto = 0;
}

/* After the leader's exit, the live members campaign one after another. The first may lack an entry
 * and then gets no votes. */
static void raft_died(dsm_member *member, unsigned replica, uint64_t now_us) {
  raft_state *self = member->state;
  if (self->leader != replica) return;
  unsigned before = 0;
  for (unsigned other = 0; other < member->replica; other++)
    before += other != replica && dsm_member_is_driven(member, other);
  self->campaign_us = now_us + before * (TURN_US + member->round_trip_us);
  if (before == 0)
    raft_tick(member, now_us);
  else if (self->campaign_us < member->wake_us)
    member->wake_us = self->campaign_us;
}

const dsm_protocol dsm_raft_protocol = {.name = "raft",
                                        .describe = dsm_raft_message_describe,
                                        .open = raft_open,
                                        .close = raft_close,
                                        .receive = raft_receive,
                                        .tick = raft_tick,
                                        .propose = raft_propose,
                                        .read = raft_read,
                                        .died = raft_died};
