/* The operations that all protocols share: joining an epoch, saving, sending and deciding. */
#include "member.h"

#include "../replica/link.h"
#include "../replica/wake.h"

#define RETRY_US 1000u             /* retry delay after a full store or a busy lock */
#define ROUND_TRIP_MAX_US 2500000u /* a slower member counts as cut off, if a majority is nearer */

static dsm_status join(dsm_member *member) {
  const dsm_group *group = &member->group;
  dsm_atomic_u32 *joined = &group->replicas[member->replica].state->joined;
  member->epoch = dsm_member_epoch_wanted(member);
  if (dsm_load_relaxed_u32(joined) != member->epoch) {
    dsm_member_halt(member);
    DSM_TRY(dsm_journal_erase(member->space, group, member->replica));
  }
  dsm_store_release_u32(joined, member->epoch);
  for (unsigned replica = 0; member->epoch && replica < group->replica_count; replica++)
    if (dsm_load_acquire_u32(&group->replicas[replica].state->joined) != member->epoch)
      return DSM_RETRY;
  /* A protocol in Python need not apply again what it has truncated. */
  if (member->epoch == 0 && group->protocol != DSM_PROTOCOL_CUSTOM) return DSM_OK;
  for (unsigned replica = 0; replica < group->replica_count; replica++)
    member->positions[replica] = dsm_requests_decided(member->space, group, replica);
  dsm_member_publish(member);
  return DSM_OK;
}

static void report_store_full(dsm_member *member, bool full) {
  dsm_atomic_u32 *word = &dsm_consensus_state(&member->group, member->replica)->store_full;
  if (dsm_load_relaxed_u32(word) != full) dsm_store_relaxed_u32(word, full);
}

dsm_status dsm_member_open(dsm_member *member, uint64_t now_us) {
  report_store_full(member, false);
  dsm_member_measure_links(member);
  dsm_status status = join(member);
  if (status == DSM_OK)
    status = dsm_journal_open(&member->journal, member->space, &member->group, member->replica);
  if (status == DSM_OK) status = member->protocol->open(member, now_us);
  if (status != DSM_OK)
    dsm_member_halt(member);
  else if (dsm_load_relaxed_u64(&dsm_member_words(member)->view) == DSM_MEMBER_HALTED)
    dsm_member_publish_leader(member, 0, DSM_GROUP_SIZE_MAX);
  return status;
}

void dsm_member_close(dsm_member *member) {
  if (member->state) member->protocol->close(member);
  dsm_journal_close(&member->journal);
}

/* The maximum transit time of a message. A slow link also carries the protocol's retries. */
static uint64_t transit_us(dsm_link link) {
  uint64_t sending_us = link.kib_per_s ? 1000000u / link.kib_per_s : 0;
  return (uint64_t)link.delay_us + link.jitter_us + sending_us;
}

void dsm_member_measure_links(dsm_member *member) {
  const dsm_space *space = member->space;
  const dsm_group *group = &member->group;
  member->majority_trip_us = member->round_trip_us = 0;
  if (dsm_links_clean(space)) return;
  unsigned voters = group->replica_count - group->learners, count = 0;
  unsigned own = dsm_group_driver(space, group, member->replica);
  uint64_t trips[DSM_GROUP_SIZE_MAX]; /* in ascending order */
  for (unsigned replica = 0; replica < voters; replica++) {
    unsigned node = dsm_group_driver(space, group, replica), at = count;
    dsm_link outbound = dsm_link_get(space, own, node), inbound = dsm_link_get(space, node, own);
    if (node != own && (outbound.cut || inbound.cut)) continue;
    uint64_t trip = node == own ? 0 : transit_us(outbound) + transit_us(inbound);
    for (count++; at && trips[at - 1] > trip; at--) trips[at] = trips[at - 1];
    trips[at] = trip;
  }
  for (unsigned i = 0; i < count && (i <= voters / 2 || trips[i] <= ROUND_TRIP_MAX_US); i++) {
    if (i <= voters / 2) member->majority_trip_us = trips[i];
    member->round_trip_us = trips[i];
  }
}

unsigned dsm_member_first(const dsm_member *member, unsigned except) {
  unsigned replica = 0;
  while (replica < member->replica && (replica == except || !dsm_member_is_driven(member, replica)))
    replica++;
  return replica;
}

void dsm_member_send(dsm_member *member, unsigned to, uint8_t kind, const void *body,
                     uint32_t bytes) {
  dsm_message message;
  if (bytes > DSM_MESSAGE_BYTES || to >= member->group.replica_count ||
      dsm_member_is_stopping(member))
    return;
  message = (dsm_message){.bytes = (uint32_t)DSM_MESSAGE_HEAD_BYTES + bytes,
                          .region = member->group.region,
                          .from = (uint8_t)member->replica,
                          .to = (uint8_t)to,
                          .kind = kind,
                          .epoch = member->epoch};
  memcpy(message.body, body, bytes);
  member->send(member->driver, member, &message);
}

/* The protocol cannot continue without its state, so this retries while the journal cannot spill.
 */
void dsm_member_save(dsm_member *member, uint32_t number, const void *bytes, uint32_t length) {
  while (!dsm_member_is_stopping(member)) {
    dsm_status status = dsm_journal_write(&member->journal, number, bytes, length);
    report_store_full(member, status == DSM_STORE_FULL);
    if (status == DSM_OK) {
      dsm_store_relaxed_u32(&dsm_member_words(member)->born, member->epoch + 1);
      return;
    }
    /* A new epoch discards the state anyway. */
    member->state_lost =
        status == DSM_NO_REPLICAS || member->epoch != dsm_member_epoch_wanted(member);
    dsm_os_pause(RETRY_US);
  }
}

void dsm_member_decide(dsm_member *member, dsm_cut cut) {
  if (!dsm_member_has_requests(member, cut) || cut.upto <= member->positions[cut.replica] ||
      dsm_member_is_stopping(member))
    return;
  member->positions[cut.replica] = cut.upto;
  dsm_member_publish(member); /* first, so that the woken client may apply its request */
  dsm_requests_decide(member->space, &member->group, cut.replica, cut.upto);
}

void dsm_member_republish(dsm_member *member) {
  for (unsigned replica = 0; replica < member->group.replica_count; replica++)
    if (DSM_UNLIKELY(dsm_requests_decided(member->space, &member->group, replica) <
                     member->positions[replica]))
      dsm_requests_decide(member->space, &member->group, replica, member->positions[replica]);
}

bool dsm_member_has_requests(const dsm_member *member, dsm_cut cut) {
  uint64_t tail;
  dsm_call call = dsm_call_make(member->space, 0);
  return cut.replica < member->group.replica_count &&
         dsm_oplog_tail(&call, &member->group.logs[DSM_REQUESTS(cut.replica)], &tail) == DSM_OK &&
         cut.upto <= tail;
}

void dsm_member_decide_all(dsm_member *member, const uint64_t *positions) {
  for (unsigned replica = 0; replica < member->group.replica_count; replica++)
    if (positions[replica] > member->positions[replica])
      member->positions[replica] = positions[replica];
}

void dsm_member_publish(dsm_member *member) {
  uint64_t known = 0;
  bool ok;
  dsm_atomic_u64 *word = &dsm_member_words(member)->known;
  for (unsigned replica = 0; replica < member->group.replica_count; replica++)
    known += member->positions[replica];
  uint64_t before = dsm_sync_get(member->space, word, &ok);
  if (ok && before >= known) return;
  dsm_sync_set(member->space, word, known);
  if (!dsm_links_clean(member->space)) dsm_applier_wake(member->space);
}

void dsm_member_answer(dsm_member *member, uint64_t upto) {
  bool ok;
  uint64_t known = dsm_sync_get(member->space, &dsm_member_words(member)->known, &ok);
  if (ok && !dsm_member_is_stopping(member))
    dsm_read_answer(&member->group, member->replica, upto, known);
}

void dsm_member_publish_leader(dsm_member *member, uint64_t term, unsigned leader) {
  uint64_t view = term << 8 | (leader < member->group.replica_count ? leader + 1 : 0);
  dsm_atomic_u64 *word = &dsm_member_words(member)->view;
  if (dsm_load_relaxed_u64(word) != view) dsm_store_release_u64(word, view);
}
