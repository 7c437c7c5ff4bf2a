/* A member: the participant at one seat of a consensus region, which runs the region's protocol.
 *
 * Protocols are pure (proto/), and this layer carries out their outputs. Every protocol decides a
 * sequence of cuts. A cut gives the position up to which the requests of one seat come next in the
 * ordered log (replica/request.h), so one decision covers all requests that have gathered.
 *
 *   keep     saves state in the member's journal before any message depends on it (journal.h)
 *   send     writes to another member's pipe, across the emulated link; a full pipe loses it
 *   decide   publishes a cut, and lets the seat's replica follow the log that far
 *
 *   I  a member takes no lock that another process needs, unless its journal spills
 *   I  a seat has one driver at a time, named by a word in the seat (node/driver.h)
 *   I  a member that has lost its saved state stops sending, because it could otherwise vote twice
 *
 * Such a member returns in the next epoch. Once every member has left the old epoch, all restart
 * without votes from the published cuts. Only the driver's thread may call these functions.
 */
#ifndef DSM_CONSENSUS_MEMBER_H
#define DSM_CONSENSUS_MEMBER_H

#include "../replica/request.h"
#include "journal.h"

#define DSM_MESSAGE_BYTES 4000u
#define DSM_MESSAGE_PROPOSE 255u /* every protocol has it: a cut for whoever can have it decided */

/* A message between members, as it lies in the pipe. */
typedef struct dsm_message {
  uint32_t bytes; /* of the whole message */
  uint16_t region;
  uint8_t from, to; /* seats */
  uint64_t sent_ns; /* CLOCK_MONOTONIC */
  uint8_t kind;     /* the protocol's */
  uint8_t node;     /* of the sender */
  uint8_t reserved[2];
  uint32_t epoch;
  uint8_t body[DSM_MESSAGE_BYTES];
} dsm_message;
#define DSM_MESSAGE_HEAD_BYTES offsetof(dsm_message, body)
_Static_assert(sizeof(dsm_message) <= DSM_OS_MESSAGE_BYTES, "one atomic write");

/* A seat's requests before `upto` come next. */
typedef struct dsm_cut {
  uint64_t upto;
  uint8_t replica;
} dsm_cut;

typedef struct dsm_member dsm_member;

/* What a protocol does for a member. Times are µs of CLOCK_MONOTONIC. */
typedef struct dsm_protocol {
  const char *name;
  /* A message in words, as snprintf; for traces. Behind a tab its numbers, as name=1 other=2. */
  int (*describe)(const dsm_message *message, char *text, size_t capacity);
  /* Makes member->state, from what was kept if it was. DSM_NO_REPLICAS: that is lost. */
  dsm_status (*open)(dsm_member *member, uint64_t now_us);
  void (*close)(dsm_member *member);
  void (*receive)(dsm_member *member, const dsm_message *message, uint64_t now_us);
  void (*tick)(dsm_member *member, uint64_t now_us); /* at the latest when member->wake_us says */
  /* To be decided; asked again until it is. */
  void (*propose)(dsm_member *member, dsm_cut cut, uint64_t now_us);
  /* Is to call dsm_member_answer(upto) once the member knows of all that was decided by now. */
  void (*read)(dsm_member *member, uint64_t upto, uint64_t now_us);
  /* The kernel says that the process which drove that seat has ended. */
  void (*died)(dsm_member *member, unsigned replica, uint64_t now_us);
} dsm_protocol;

extern const dsm_protocol dsm_raft_protocol, dsm_paxos_protocol, dsm_two_phase_protocol;

/* How messages leave; false: it is lost. */
typedef bool dsm_member_post(void *driver, dsm_member *member, dsm_message *message);

struct dsm_member {
  const dsm_protocol *protocol;
  dsm_space *space;
  dsm_member_post *post;
  void *driver;
  const dsm_atomic_u32 *stopping;
  void *state;    /* the protocol's */
  dsm_sync trace; /* a queue, once somebody has listened */
  dsm_group group;
  dsm_journal journal;
  unsigned replica;
  uint32_t epoch;
  bool state_lost;                       /* its journal is corrupt; the driver closes it */
  uint64_t walk[DSM_GROUP_SIZE_MAX];     /* the latest cut of each seat that is decided */
  uint64_t wake_us;                      /* when it wants to look at the clock */
  uint64_t asked[DSM_GROUP_SIZE_MAX];    /* the latest proposal for each seat, … */
  uint64_t asked_us[DSM_GROUP_SIZE_MAX]; /* … and when it was made; 0: it is to be made anew */
  uint64_t reads_asked, reads_us;
  /* Round trips over the emulated links, which extend the protocols' timeouts: to the nearest
   * majority, and to every member that is worth waiting for. Both are 0 on clean links. */
  uint64_t majority_trip_us, round_trip_us;
};

static inline dsm_member_shm *dsm_member_words(const dsm_member *member) {
  return &member->group.replicas[member->replica].state->member;
}

/* Whether there is something that it must find again. */
static inline bool dsm_member_has_saved_state(const dsm_member *member) {
  return dsm_load_relaxed_u32(&dsm_member_words(member)->born) > member->epoch;
}

static inline uint32_t dsm_member_epoch_wanted(const dsm_member *member) {
  return dsm_load_acquire_u32(&member->group.replicas[0].state->epoch);
}

/* Begins, in the epoch that is wanted; or is silent. DSM_RETRY: others are in an earlier one. */
dsm_status dsm_member_open(dsm_member *member, uint64_t now_us);
void dsm_member_close(dsm_member *member);
/* Updates the round trips from the settings of the links. */
void dsm_member_measure_links(dsm_member *member);

/* Whether the member is about to close. Its latest state may be unsaved, so it sends nothing. */
static inline bool dsm_member_stops(const dsm_member *member) {
  return member->state_lost || dsm_load_acquire_u32(member->stopping) == 1;
}

static inline bool dsm_member_is_driven(const dsm_member *member, unsigned replica) {
  return dsm_load_relaxed_u64(&member->group.replicas[replica].state->member.driver) != 0;
}

/* The first seat that is driven, our own if there is none before; `except` is not looked at. */
unsigned dsm_member_first(const dsm_member *member, unsigned except);

void dsm_member_send(dsm_member *member, unsigned to, uint8_t kind, const void *body,
                     uint32_t bytes);

/* Saves a value in the journal. Returns when it is safe, or when dsm_member_stops(). */
void dsm_member_save(dsm_member *member, uint32_t number, const void *bytes, uint32_t length);

static inline dsm_status dsm_member_load(dsm_member *member, uint32_t number, void *bytes,
                                         uint32_t capacity, uint32_t *length) {
  return dsm_journal_read(&member->journal, number, bytes, capacity, length);
}

/* Whether there are such requests: a cut that came by message may be anything. */
bool dsm_member_has(const dsm_member *member, dsm_cut cut);
/* Another leads: what the one before had not decided is proposed anew. */
static inline void dsm_member_ask_again(dsm_member *member) {
  memset(member->asked_us, 0, sizeof member->asked_us);
}

/* Publishes the next cut of the sequence. */
void dsm_member_decide(dsm_member *member, dsm_cut cut);
/* Skips to these cuts, one for each seat. Other members have published them. */
void dsm_member_decide_all(dsm_member *member, const uint64_t *walk);
/* Lets the seat's replica follow the log as far as this member knows it. */
void dsm_member_publish(dsm_member *member);
/* Publishes again what this member knows, which repairs a corrupt count of decided requests. */
void dsm_member_republish(dsm_member *member);
void dsm_member_answer(dsm_member *member, uint64_t upto);
/* For people: who leads, in which term or ballot; leader DSM_GROUP_SIZE_MAX: nobody. */
void dsm_member_show(dsm_member *member, uint64_t term, unsigned leader);

/* It says nothing any more: what it had kept is lost, or its protocol cannot go on. */
static inline void dsm_member_halt(dsm_member *member) {
  member->state = NULL;
  dsm_store_release_u64(&dsm_member_words(member)->view, DSM_MEMBER_HALTED);
}

static inline uint64_t dsm_cut_pack(dsm_cut cut) {
  return cut.upto << 3 | cut.replica;
}

static inline dsm_cut dsm_cut_unpack(uint64_t packed) {
  return (dsm_cut){packed >> 3, packed & 7};
}

#endif
