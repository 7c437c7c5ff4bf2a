/* The wire format of Raft's messages. */
#include "raft_message.h"

#include <inttypes.h>
#include <stdio.h>

/* The start of a message's body. Entries or a snapshot follow. */
typedef struct wire_message {
  uint64_t term, index, log_term, commit, hint, context;
  uint32_t entry_count;
  uint8_t reject, force, reserved[2];
} wire_message;

typedef struct wire_entry {
  uint64_t term, cut, kind;
} wire_entry;
_Static_assert(sizeof(wire_message) + DSM_RAFT_ENTRIES_SENT * sizeof(wire_entry) <=
                   DSM_MESSAGE_BYTES,
               "it fits a message");

dsm_raft_membership dsm_raft_membership_of(const dsm_member *member) {
  uint64_t replicas = (UINT64_C(1) << member->group.replica_count) - 1;
  uint64_t voters = replicas >> member->group.learners;
  return (dsm_raft_membership){.voters = voters, .learners = replicas & ~voters};
}

dsm_raft_snapshot dsm_raft_snapshot_of(const dsm_member *member,
                                       const dsm_raft_cuts_snapshot *point) {
  return (dsm_raft_snapshot){
      .index = point->index, .term = point->term, .membership = dsm_raft_membership_of(member)};
}

dsm_raft_entry dsm_raft_cut_entry(uint64_t index, uint64_t term, uint64_t kind,
                                  const uint64_t *cut) {
  return (dsm_raft_entry){.index = index,
                          .term = term,
                          .kind = (uint8_t)kind,
                          .payload = (const uint8_t *)cut,
                          .payload_bytes = kind == DSM_RAFT_COMMAND ? sizeof *cut : 0};
}

void dsm_raft_message_send(dsm_member *member, const dsm_raft *raft,
                           const dsm_raft_cuts_snapshot *snapshot,
                           const dsm_raft_message *message) {
  struct {
    wire_message head;
    union {
      wire_entry entries[DSM_RAFT_ENTRIES_SENT];
      dsm_raft_cuts_snapshot snapshot;
    } tail;
  } wire;
  uint32_t bytes = sizeof wire.head;
  wire.head = (wire_message){.term = message->term,
                             .index = message->index,
                             .log_term = message->log_term,
                             .commit = message->commit,
                             .hint = message->hint,
                             .context = message->context,
                             .entry_count = message->entry_count,
                             .reject = message->reject,
                             .force = message->force};
  for (uint32_t i = 0; i < message->entry_count && i < DSM_RAFT_ENTRIES_SENT; i++) {
    dsm_raft_entry entry = {0};
    dsm_raft_entry_at(raft, message->index + 1 + i, &entry);
    wire.tail.entries[i] = (wire_entry){.term = entry.term, .kind = entry.kind};
    if (entry.payload_bytes == sizeof(uint64_t))
      memcpy(&wire.tail.entries[i].cut, entry.payload, sizeof(uint64_t));
    bytes += (uint32_t)sizeof(wire_entry);
  }
  if (message->kind == DSM_RAFT_SNAPSHOT) {
    wire.tail.snapshot = *snapshot;
    bytes += (uint32_t)sizeof wire.tail.snapshot;
  }
  dsm_member_send(member, message->target, message->kind, &wire, bytes);
}

bool dsm_raft_message_read(const dsm_member *member, const dsm_message *message,
                           dsm_raft_received *out) {
  wire_message wire;
  uint32_t bytes = message->bytes - (uint32_t)DSM_MESSAGE_HEAD_BYTES;
  if (bytes < sizeof wire) return false;
  memcpy(&wire, message->body, sizeof wire);
  out->message = (dsm_raft_message){.term = wire.term,
                                    .index = wire.index,
                                    .log_term = wire.log_term,
                                    .commit = wire.commit,
                                    .hint = wire.hint,
                                    .context = wire.context,
                                    .entries = out->entries,
                                    .entry_count = wire.entry_count,
                                    .kind = message->kind,
                                    .source = message->from,
                                    .target = message->to,
                                    .reject = wire.reject,
                                    .force = wire.force};
  const uint8_t *tail = message->body + sizeof wire;
  if (message->kind == DSM_RAFT_SNAPSHOT) {
    if (bytes != sizeof wire + sizeof out->point || wire.entry_count) return false;
    memcpy(&out->point, tail, sizeof out->point);
    out->snapshot = dsm_raft_snapshot_of(member, &out->point);
    out->message.snapshot = &out->snapshot;
    return out->point.index == wire.index && out->point.term == wire.log_term;
  }
  if (wire.entry_count > DSM_RAFT_ENTRIES_SENT ||
      bytes != sizeof wire + wire.entry_count * sizeof(wire_entry))
    return false;
  for (uint32_t i = 0; i < wire.entry_count; i++) {
    wire_entry entry;
    memcpy(&entry, tail + i * sizeof entry, sizeof entry);
    if (entry.kind != DSM_RAFT_EMPTY && entry.kind != DSM_RAFT_COMMAND) return false;
    out->cuts[i] = entry.cut;
    out->entries[i] = dsm_raft_cut_entry(wire.index + 1 + i, entry.term, entry.kind, &out->cuts[i]);
  }
  return true;
}

int dsm_raft_message_describe(const dsm_message *message, char *text, size_t capacity) {
  wire_message wire;
  wire_entry first = {0};
  char more[64] = "";
  memcpy(&wire, message->body, sizeof wire);
  if (message->kind == DSM_RAFT_APPEND && wire.entry_count) {
    memcpy(&first, message->body + sizeof wire, sizeof first);
    snprintf(more, sizeof more, ", %u after %" PRIu64, wire.entry_count, wire.index);
  } else if (message->kind == DSM_RAFT_APPEND) {
    snprintf(more, sizeof more, ", commit %" PRIu64, wire.commit);
  } else if (wire.index) {
    snprintf(more, sizeof more, ", up to %" PRIu64, wire.index);
  }
  return snprintf(text, capacity,
                  "%s term %" PRIu64 "%s%s\tterm=%" PRIu64 " index=%" PRIu64 " log_term=%" PRIu64
                  " commit=%" PRIu64 " no=%u entry_term=%" PRIu64 " entry=%" PRIu64,
                  dsm_raft_message_name(message->kind), wire.term, more, wire.reject ? ", no" : "",
                  wire.term, wire.index, wire.log_term, wire.commit, wire.reject, first.term,
                  first.cut);
}
