/* What members have in common: keeping, sending, deciding. */
#include "member.h"

#include "../object/read.h"
#include "../object/write.h"
#include "../replica/submit.h"
#include "../replica/wake.h"

#define TRIES 64u
#define AGAIN_US 1000u /* after a store that is full, or a lock that is held */

typedef struct kept_name {
  char what[4];
  uint32_t seat, number;
} kept_name;

static dsm_key key_of(const dsm_member *member, const kept_name *name) {
  dsm_key key = {name, sizeof *name, DSM_KEY_BYTES, member->group.payloads, 0};
  key.hash = dsm_key_hash(member->space, key.bytes, key.length, key.kind, key.region);
  return key;
}

static dsm_status join(dsm_member *member) {
  const dsm_group *group = &member->group;
  dsm_atomic_u32 *joined = &group->seats[member->seat].state->joined;
  member->epoch = dsm_member_epoch_wanted(member);
  if (dsm_load_relaxed_u32(joined) != member->epoch) dsm_member_fall_silent(member);
  dsm_store_release_u32(joined, member->epoch);
  if (member->epoch == 0) return DSM_OK;
  for (unsigned seat = 0; seat < group->seat_count; seat++)
    if (dsm_load_acquire_u32(&group->seats[seat].state->joined) != member->epoch) return DSM_RETRY;
  for (unsigned seat = 0; seat < group->seat_count; seat++) {
    member->walk[seat] = dsm_requests_ordered(member->space, group, seat);
    if (member->walk[seat] == DSM_REQUESTS_UNKNOWN) return DSM_RETRY;
  }
  dsm_member_publish(member);
  return DSM_OK;
}

dsm_status dsm_member_open(dsm_member *member, uint64_t now_us) {
  dsm_status status = join(member);
  if (status == DSM_OK) status = member->protocol->open(member, now_us);
  if (status != DSM_OK)
    dsm_member_fall_silent(member);
  else if (dsm_load_relaxed_u64(&dsm_member_words(member)->view) == DSM_MEMBER_SILENT)
    dsm_member_show(member, 0, DSM_SEATS_MAX);
  return status;
}

unsigned dsm_member_first(const dsm_member *member, unsigned except) {
  unsigned seat = 0;
  while (seat < member->seat && (seat == except || !dsm_member_is_driven(member, seat))) seat++;
  return seat;
}

void dsm_member_send(dsm_member *member, unsigned to, uint8_t kind, const void *body,
                     uint32_t bytes) {
  dsm_letter letter;
  if (bytes > DSM_LETTER_BYTES || to >= member->group.seat_count || dsm_member_stops(member))
    return;
  letter = (dsm_letter){.bytes = (uint32_t)DSM_LETTER_HEAD_BYTES + bytes,
                        .region = member->group.region,
                        .from = (uint8_t)member->seat,
                        .to = (uint8_t)to,
                        .kind = kind,
                        .epoch = member->epoch};
  memcpy(letter.body, body, bytes);
  member->post(member->driver, member, &letter);
}

/* What is kept under DSM_SEATS_MAX is everybody's. */
static dsm_status put(dsm_member *member, uint32_t seat, uint32_t number, dsm_part part,
                      uint64_t if_version) {
  kept_name name = {"kept", member->epoch << 8 | seat, number};
  dsm_key key = key_of(member, &name);
  dsm_value value = {&part, 1, 0, part.length};
  dsm_condition condition = {member->group.replicas, if_version};
  dsm_call call = dsm_call_make(member->space, DSM_LOCK_SLICE_MS);
  uint64_t version;
  return dsm_put(&call, &key, &value, condition, &version);
}

static dsm_status get(dsm_member *member, uint32_t seat, uint32_t number, void *bytes,
                      uint32_t room, dsm_header *header) {
  kept_name name = {"kept", member->epoch << 8 | seat, number};
  dsm_key key = key_of(member, &name);
  dsm_call call = dsm_call_make(member->space, DSM_LOCK_SLICE_MS);
  dsm_read read;
  DSM_TRY(dsm_read_begin(&call, &key, &read));
  for (unsigned i = 0; i < TRIES; i++) {
    if (read.header.codec == DSM_CODEC_LOST || read.header.value_bytes > room)
      return DSM_NO_REPLICAS;
    *header = read.header;
    dsm_status status = dsm_read_copy(&call, &read, bytes);
    if (status == DSM_OK) return DSM_OK;
    DSM_TRY(status == DSM_CORRUPT ? dsm_read_again(&call, &key, &read)
                                  : dsm_read_begin(&call, &key, &read));
  }
  return DSM_RETRY;
}

void dsm_member_keep(dsm_member *member, uint32_t number, const void *bytes, uint32_t length) {
  dsm_status status;
  while ((status = put(member, member->seat, number, (dsm_part){bytes, length}, DSM_ANY_VERSION)) !=
             DSM_OK &&
         !dsm_member_stops(member))
    dsm_os_pause(AGAIN_US); /* what is not kept must not be said, so there is nothing else to do */
  if (status == DSM_OK) dsm_store_relaxed_u32(&dsm_member_words(member)->born, member->epoch + 1);
}

dsm_status dsm_member_kept(dsm_member *member, uint32_t number, void *bytes, uint32_t room,
                           uint32_t *length) {
  dsm_header header;
  DSM_TRY(get(member, member->seat, number, bytes, room, &header));
  *length = (uint32_t)header.value_bytes;
  return DSM_OK;
}

dsm_status dsm_member_shared(dsm_member *member, void *bytes, uint32_t room, uint64_t *version) {
  dsm_header header;
  dsm_status status = get(member, DSM_SEATS_MAX, 0, bytes, room, &header);
  *version = status == DSM_OK ? header.version : 0;
  return status == DSM_NOT_FOUND ? DSM_OK : status;
}

dsm_status dsm_member_share(dsm_member *member, const void *bytes, uint32_t length,
                            uint64_t version) {
  return put(member, DSM_SEATS_MAX, 0, (dsm_part){bytes, length}, version);
}

void dsm_member_decide(dsm_member *member, dsm_cut cut) {
  dsm_status status = DSM_OK;
  if (cut.seat >= member->group.seat_count || cut.upto <= member->walk[cut.seat] ||
      dsm_member_stops(member)) /* the cut before may not have been carried out */
    return;
  do {
    dsm_call call = dsm_call_make(member->space, DSM_LOCK_SLICE_MS);
    if (status == DSM_RETRY)
      dsm_make_room(&call, &member->group, 0);
    else if (status != DSM_OK)
      dsm_os_pause(AGAIN_US);
    status = dsm_requests_order(&call, &member->group, cut.seat, cut.upto);
  } while (status != DSM_OK && !dsm_member_stops(member));
  if (status != DSM_OK) return;
  member->walk[cut.seat] = cut.upto;
  dsm_member_publish(member); /* at once: the next cut may need the room that copies make */
}

bool dsm_member_has(const dsm_member *member, dsm_cut cut) {
  uint64_t tail;
  dsm_call call = dsm_call_make(member->space, 0);
  return cut.seat < member->group.seat_count &&
         dsm_oplog_tail(&call, &member->group.logs[DSM_REQUESTS(cut.seat)], &tail) == DSM_OK &&
         cut.upto <= tail;
}

void dsm_member_decide_all(dsm_member *member, const uint64_t *walk) {
  for (unsigned seat = 0; seat < member->group.seat_count; seat++)
    if (walk[seat] > member->walk[seat]) member->walk[seat] = walk[seat];
}

void dsm_member_publish(dsm_member *member) {
  uint64_t known = 0;
  bool ok;
  dsm_atomic_u64 *word = &dsm_member_words(member)->known;
  for (unsigned seat = 0; seat < member->group.seat_count; seat++) known += member->walk[seat];
  uint64_t before = dsm_sync_get(member->space, word, &ok);
  if (ok && before >= known) return;
  dsm_sync_set(member->space, word, known);
  dsm_followers_wake(member->space);
}

void dsm_member_answer(dsm_member *member, uint64_t upto) {
  bool ok;
  dsm_op last;
  uint64_t known = dsm_sync_get(member->space, &dsm_member_words(member)->known, &ok);
  uint64_t stamp = 0, tail = 0;
  dsm_call call = dsm_call_make(member->space, 0);
  dsm_oplog_tail(&call, &member->group.logs[0], &tail);
  for (; known && known <= tail && !stamp; known++) /* a later one will do, if that is gone */
    if (dsm_oplog_read(&member->group, 0, known - 1, &last) == DSM_OK) stamp = last.stamp;
  if (stamp || !known) dsm_read_answer(&member->group, member->seat, upto, stamp);
}

void dsm_member_show(dsm_member *member, uint64_t term, unsigned leader) {
  uint64_t view = term << 8 | (leader < member->group.seat_count ? leader + 1 : 0);
  dsm_atomic_u64 *word = &dsm_member_words(member)->view;
  if (dsm_load_relaxed_u64(word) != view) dsm_store_release_u64(word, view);
}
