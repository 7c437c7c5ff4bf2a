/* Implements the replicated region fixture of the C tests. */
#include "replica_fixture.h"

#include <stdio.h>
#include <stdlib.h>

#include "../../csrc/node/registry.h"
#include "../../csrc/replica/anti_entropy.h"
#include "../../csrc/replica/merge.h"
#include "../../csrc/replica/follow.h"
#include "../../csrc/replica/request.h"

#define REPLICAS 3u

static replica_fixture open_region(fixture *by, dsm_level level, uint8_t conflict,
                                   uint8_t protocol) {
  replica_fixture self = {.by = by};
  dsm_region_settings actual, settings = {.replicas = by->replicas,
                                          .allow_pickle = 1,
                                          .level = (uint8_t)level,
                                          .replica_count = REPLICAS,
                                          .conflict = conflict,
                                          .protocol = protocol,
                                          .replica_nodes = {0, 1, 2}};
  uint32_t region;
  fixture_require(dsm_region_open(&by->call, "feed", 4, &settings, false, &region, &actual) ==
                      DSM_OK,
                  "open a replicated region");
  fixture_require(dsm_group_open(&by->call, (uint16_t)region, &self.group) == DSM_OK, "its group");
  return self;
}

replica_fixture replica_open(fixture *by, dsm_level level, uint8_t conflict) {
  return open_region(by, level, conflict, DSM_PROTOCOL_DIRECT);
}

replica_fixture replica_open_consensus(fixture *by) {
  return open_region(by, DSM_LEVEL_SEQUENTIAL, 0, DSM_PROTOCOL_RAFT);
}

static void agree(replica_fixture *self) {
  dsm_call *call = &self->by->call;
  if (!dsm_group_uses_consensus(&self->group)) return;
  for (unsigned replica = 0; replica < REPLICAS; replica++) {
    uint64_t tail;
    if (dsm_oplog_tail(call, &self->group.logs[DSM_REQUESTS(replica)], &tail) == DSM_OK)
      dsm_requests_decide(call->space, &self->group, replica, tail);
  }
  fixture_require(dsm_requests_advance(call, &self->group) != DSM_RETRY, "room is made");
}

static dsm_status submit(replica_fixture *self, unsigned replica, uint64_t number, dsm_op *record,
                         uint64_t *result) {
  static fixture_key key; /* a death jumps out of here */
  fixture home = *self->by;
  home.region = self->group.replicas[replica].copy;
  fixture_key_make(&home, &key, number);
  record->key = key.key;
  dsm_call call = self->by->call;
  /* No member could decide meanwhile. */
  if (dsm_group_uses_consensus(&self->group)) call.wait_ms = 0;
  dsm_status status = dsm_submit(&call, &self->group, replica, record, result);
  while (status == DSM_RETRY) {
    agree(self);
    status = dsm_submit_done(&self->by->call, &self->group, replica, record, result);
  }
  return status;
}

static dsm_status put(replica_fixture *self, unsigned replica, uint64_t number, uint64_t seed,
                      uint64_t bytes, uint8_t flags, uint64_t argument, uint64_t *result) {
  static uint8_t buffer[128u << 10];
  static dsm_part parts[1 + DSM_MERGE_PARTS];
  static dsm_op record;
  pattern_fill(buffer, bytes, seed);
  parts[0] = (dsm_part){buffer, bytes};
  record = (dsm_op){.operation = DSM_OP_PUT,
                    .flags = flags,
                    .argument = argument,
                    .parts = parts,
                    .value = {parts, 1, 7, bytes}};
  return submit(self, replica, number, &record, result);
}

dsm_status replica_put(replica_fixture *self, unsigned replica, uint64_t number, uint64_t seed,
                       uint64_t bytes, uint64_t *result) {
  return put(self, replica, number, seed, bytes, 0, 0, result);
}

dsm_status replica_put_if(replica_fixture *self, unsigned replica, uint64_t number, uint64_t seed,
                          uint64_t version, uint64_t *result) {
  return put(self, replica, number, seed, 64, DSM_OP_CONDITION, version, result);
}

dsm_status replica_delete(replica_fixture *self, unsigned replica, uint64_t number) {
  static dsm_op record;
  uint64_t result;
  record = (dsm_op){.operation = DSM_OP_DELETE};
  return submit(self, replica, number, &record, &result);
}

dsm_status replica_add(replica_fixture *self, unsigned replica, uint64_t number, int64_t difference,
                       uint64_t *result) {
  static dsm_op record;
  static dsm_part parts[1 + DSM_MERGE_PARTS];
  record = (dsm_op){.operation = DSM_OP_ADD, .argument = (uint64_t)difference, .parts = parts};
  return submit(self, replica, number, &record, result);
}

typedef struct observation {
  uint8_t *bytes;
  dsm_present object;
  bool there;
} observation;

static const dsm_value *copy_of(void *context, const dsm_present *object) {
  observation *self = context;
  self->there = object && object->codec != DSM_CODEC_ABSENT;
  if (!self->there) return NULL;
  self->bytes = realloc(self->bytes, object->length);
  memcpy(self->bytes, object->bytes, object->length);
  self->object = (dsm_present){self->bytes, object->length, object->codec};
  return NULL;
}

item replica_get(replica_fixture *self, unsigned replica, uint64_t number) {
  fixture home = *self->by;
  fixture_key key;
  observation found = {0};
  dsm_sums_shm sums;
  home.region = self->group.replicas[replica].copy;
  fixture_key_make(&home, &key, number);
  fixture_require(dsm_put_decided(&self->by->call, &key.key, self->by->replicas, copy_of, &found) ==
                      DSM_OK,
                  "look at a copy");
  item item = {.kind = ITEM_ABSENT};
  if (!found.there) {
    free(found.bytes);
    return item;
  }
  uint64_t length = found.object.length - 8;
  uint8_t codec = found.object.codec;
  if (dsm_present_sums(&found.object, &sums)) {
    length -= sizeof sums;
    codec = (uint8_t)sums.codec;
  }
  item.kind = codec == DSM_CODEC_INT64 ? ITEM_COUNTER : ITEM_VALUE;
  item.bytes = length;
  if (item.kind == ITEM_COUNTER)
    memcpy(&item.seed, found.bytes, 8);
  else if (codec != DSM_CODEC_SIBLINGS)
    fixture_require(pattern_holds(found.bytes, length, &item.seed), "a copy's value is whole");
  else /* in any order */
    for (uint64_t at = 40, words[3]; at < length; at += sizeof words + words[2]) {
      memcpy(words, found.bytes + at, sizeof words);
      item.seed += dsm_hash64(found.bytes + at, sizeof words + words[2], 0);
    }
  free(found.bytes);
  return item;
}

bool replica_follow(replica_fixture *self) {
  bool behind = false;
  agree(self);
  for (int round = 0; round < 2; round++) {
    behind = false;
    for (unsigned replica = 0; replica < REPLICAS; replica++) {
      dsm_follow all = DSM_FOLLOW_ALL;
      dsm_status status = dsm_replica_follow(&self->by->call, &self->group, replica, &all);
      if (status == DSM_OK)
        status = dsm_reconcile_resync(&self->by->call, &self->group, replica, true);
      if (status != DSM_OK)
        fprintf(stderr, "%s: %s\n", dsm_status_name(status),
                self->by->call.fault.what ? self->by->call.fault.what : "-");
      fixture_require(status == DSM_OK, "a replica follows");
      behind |=
          all.behind || dsm_load_relaxed_u32(&self->group.replicas[replica].digest->resyncing);
    }
  }
  return behind;
}

void replica_require_equal(replica_fixture *self, uint64_t keys) {
  for (int round = 0; replica_follow(self); round++)
    fixture_require(round < 10, "all copies catch up");
  for (uint64_t number = 0; number < keys; number++) {
    item first = replica_get(self, 0, number);
    for (unsigned replica = 1; replica < REPLICAS; replica++)
      if (!item_equal(first, replica_get(self, replica, number))) {
        item other = replica_get(self, replica, number);
        fprintf(stderr, "key %d: kind %d %d, %d %d bytes, %llx %llx\n", (int)number, first.kind,
                other.kind, (int)first.bytes, (int)other.bytes, (unsigned long long)first.seed,
                (unsigned long long)other.seed);
        fixture_require(false, "copies are equal");
      }
  }
}
