/* A member: the participant that runs a consensus region's protocol for one of its replicas.
 *
 * Protocols are pure (proto/), and this layer carries out their outputs. Every protocol decides a
 * sequence of cuts. A cut gives the position up to which the requests of one member come next in
 * the ordered log (replica/request.h), so one decision covers all requests that have gathered.
 *
 *   save     writes state to the member's journal before any message depends on it (journal.h)
 *   send     writes to another member's pipe, across the emulated link; a full pipe loses it
 *   decide   publishes a cut, and lets the member's replica follow the log that far
 *
 *   I  a member takes no lock that another process needs, unless its journal spills
 *   I  a member has one driver at a time, named by a word in its state (node/driver.h)
 *   I  a member that has lost its saved state stops sending, because it could otherwise vote twice
 *
 * Such a member returns in the next epoch. Once every member has left the old epoch, all restart
 * without votes from the published cuts. Only the driver's thread may call these functions.
 *
 * Deciding a cut twice has no effect, so retries need no client sessions. Members are replica
 * slots, which pass from node to node with their journals, so no protocol changes its membership.
 * An epoch restarts all members, because that serves every protocol, including custom ones.
 * Timeouts use the links' configured round trip, because a stopped member's late replies would
 * lengthen a measured one.
 */
#ifndef DSM_CONSENSUS_MEMBER_H
#define DSM_CONSENSUS_MEMBER_H

#include "../replica/request.h"
#include "journal.h"

#define DSM_MESSAGE_BYTES 4000u
/* Common to all protocols: forwards a cut to a member that can propose it. */
#define DSM_MESSAGE_PROPOSE 255u

/* A message between members, in its pipe format. */
typedef struct dsm_message {
  uint32_t bytes; /* length of the whole message */
  uint16_t region;
  uint8_t from, to; /* member indexes */
  uint64_t sent_ns; /* CLOCK_MONOTONIC */
  uint8_t kind;     /* defined by the protocol */
  uint8_t node;     /* the sender's node */
  uint8_t reserved[2];
  uint32_t epoch;
  uint8_t body[DSM_MESSAGE_BYTES];
} dsm_message;
#define DSM_MESSAGE_HEAD_BYTES offsetof(dsm_message, body)
_Static_assert(sizeof(dsm_message) <= DSM_OS_MESSAGE_BYTES, "one atomic write");

/* A cut: the given member's requests before `upto` come next in the order. */
typedef struct dsm_cut {
  uint64_t upto;
  uint8_t replica;
} dsm_cut;

typedef struct dsm_member dsm_member;

/* The interface that a protocol implements. Times are microseconds of CLOCK_MONOTONIC. */
typedef struct dsm_protocol {
  const char *name;
  /* Formats a message for traces, like snprintf. Its numbers follow a tab, as "name=1 other=2". */
  int (*describe)(const dsm_message *message, char *text, size_t capacity);
  /* Creates member->state, from saved state if there is any. DSM_NO_REPLICAS: that state is
   * lost. */
  dsm_status (*open)(dsm_member *member, uint64_t now_us);
  void (*close)(dsm_member *member);
  void (*receive)(dsm_member *member, const dsm_message *message, uint64_t now_us);
  void (*tick)(dsm_member *member, uint64_t now_us); /* called no later than member->wake_us */
  /* Proposes a cut. It is called repeatedly until the cut is decided. */
  void (*propose)(dsm_member *member, dsm_cut cut, uint64_t now_us);
  /* Must call dsm_member_answer(upto) once the member knows all decisions made before this call. */
  void (*read)(dsm_member *member, uint64_t upto, uint64_t now_us);
  /* The kernel has reported the exit of the process that drove the given member. */
  void (*died)(dsm_member *member, unsigned replica, uint64_t now_us);
} dsm_protocol;

extern const dsm_protocol dsm_raft_protocol, dsm_paxos_protocol, dsm_two_phase_protocol;

/* Sends a message. Returns false if it was lost. */
typedef bool dsm_member_sender(void *driver, dsm_member *member, dsm_message *message);

struct dsm_member {
  const dsm_protocol *protocol;
  dsm_space *space;
  dsm_member_sender *send;
  void *driver;
  const dsm_atomic_u32 *stopping;
  void *state;    /* owned by the protocol */
  dsm_sync trace; /* the trace queue, opened when a listener first appears */
  dsm_group group;
  dsm_journal journal;
  unsigned replica;
  uint32_t epoch;
  bool state_lost;                          /* its journal is corrupt; the driver closes it */
  uint64_t positions[DSM_GROUP_SIZE_MAX];   /* the latest decided cut of each member */
  uint64_t wake_us;                         /* when the next tick is due */
  uint64_t proposed[DSM_GROUP_SIZE_MAX];    /* the latest proposal for each member */
  uint64_t proposed_us[DSM_GROUP_SIZE_MAX]; /* when it was proposed; 0: propose it again */
  uint64_t reads_requested, reads_us;
  /* Round trips over the emulated links, which extend the protocols' timeouts: to the nearest
   * majority, and to every member that is worth waiting for. Both are 0 on clean links. */
  uint64_t majority_trip_us, round_trip_us;
};

static inline dsm_member_shm *dsm_member_words(const dsm_member *member) {
  return &member->group.replicas[member->replica].state->member;
}

/* True if the member has saved state that it must recover. */
static inline bool dsm_member_has_saved_state(const dsm_member *member) {
  return dsm_load_relaxed_u32(&dsm_member_words(member)->born) > member->epoch;
}

static inline uint32_t dsm_member_epoch_wanted(const dsm_member *member) {
  return dsm_load_acquire_u32(&member->group.replicas[0].state->epoch);
}

/* Starts the member in the requested epoch. On failure, the member sends nothing. Returns DSM_RETRY
 * while other members are in an earlier epoch. */
dsm_status dsm_member_open(dsm_member *member, uint64_t now_us);
void dsm_member_close(dsm_member *member);
/* Updates the round trips from the settings of the links. */
void dsm_member_measure_links(dsm_member *member);

/* Whether the member is about to close. Its latest state may be unsaved, so it sends nothing. */
static inline bool dsm_member_is_stopping(const dsm_member *member) {
  return member->state_lost || dsm_load_acquire_u32(member->stopping) == 1;
}

static inline bool dsm_member_is_driven(const dsm_member *member, unsigned replica) {
  return dsm_load_relaxed_u64(&member->group.replicas[replica].state->member.driver) != 0;
}

/* The first member that has a driver, ignoring `except`. Returns this member if none precedes
 * it. */
unsigned dsm_member_first(const dsm_member *member, unsigned except);

void dsm_member_send(dsm_member *member, unsigned to, uint8_t kind, const void *body,
                     uint32_t bytes);

/* Saves a value in the journal. Returns when it is safe, or when dsm_member_is_stopping(). */
void dsm_member_save(dsm_member *member, uint32_t number, const void *bytes, uint32_t length);

static inline dsm_status dsm_member_load(dsm_member *member, uint32_t number, void *bytes,
                                         uint32_t capacity, uint32_t *length) {
  return dsm_journal_read(&member->journal, number, bytes, capacity, length);
}

/* True if the cut's requests exist. A cut from a message is untrusted. */
bool dsm_member_has_requests(const dsm_member *member, dsm_cut cut);
/* After a leader change: proposes again the cuts that the previous leader did not decide. */
static inline void dsm_member_retry_proposals(dsm_member *member) {
  memset(member->proposed_us, 0, sizeof member->proposed_us);
}

/* Publishes the next cut of the sequence. */
void dsm_member_decide(dsm_member *member, dsm_cut cut);
/* Skips ahead to these cuts, one per member. Other members have already published them. */
void dsm_member_decide_all(dsm_member *member, const uint64_t *positions);
/* Lets the member's replica follow the log as far as the member knows it. */
void dsm_member_publish(dsm_member *member);
/* Publishes again what this member knows, which repairs a corrupt count of decided requests. */
void dsm_member_republish(dsm_member *member);
void dsm_member_answer(dsm_member *member, uint64_t upto);
/* Publishes the leader and the term or ballot, for monitoring. DSM_GROUP_SIZE_MAX means no
 * leader. */
void dsm_member_publish_leader(dsm_member *member, uint64_t term, unsigned leader);

/* Stops the member from sending, because its saved state is lost or its protocol has failed. */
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
