/* A member: what sits at one seat of an agreed region and speaks its protocol.
 *
 * Protocols are pure (proto/): what they say is carried out here. All of them decide one thing: a
 * sequence of cuts. A cut says up to which position the requests of one seat come next in the
 * ordered log (replica/request.h); so one decision covers whatever has gathered meanwhile.
 *
 *   kept      what a member must find again after a kill: objects of a hidden strong region, put
 *             before anything that rests on them is said
 *   sent      messages to other members, lost where there is no room; the members of one region
 *             pass their emulated links
 *   decided   moves the requests, and lets the seat's copy follow as far
 *
 *   I  a seat has one driver at a time: a living process's word in the seat (node/driver.h)
 *   I  a member that does not find what it has kept says nothing any more: it could vote twice
 *
 * Until the next epoch: once every member has stopped, all begin without any vote, from the ordered
 * log, which holds whatever anybody was told. All of it is for the driver's thread.
 */
#ifndef DSM_AGREEMENT_MEMBER_H
#define DSM_AGREEMENT_MEMBER_H

#include "../replica/request.h"

#define DSM_LETTER_BYTES 4000u
#define DSM_LETTER_PROPOSE 255u /* every protocol has it: a cut for whoever can have it decided */

/* A message between members, as it lies in the pipe. */
typedef struct dsm_letter {
  uint32_t bytes; /* of the whole letter */
  uint16_t region;
  uint8_t from, to; /* seats */
  uint64_t sent_ns; /* CLOCK_MONOTONIC */
  uint8_t kind;     /* the protocol's */
  uint8_t node;     /* of the sender */
  uint8_t reserved[2];
  uint32_t epoch;
  uint8_t body[DSM_LETTER_BYTES];
} dsm_letter;
#define DSM_LETTER_HEAD_BYTES offsetof(dsm_letter, body)
_Static_assert(sizeof(dsm_letter) <= DSM_OS_MESSAGE_BYTES, "a letter is one message");

/* A seat's requests before `upto` come next. */
typedef struct dsm_cut {
  uint64_t upto;
  uint8_t seat;
} dsm_cut;

typedef struct dsm_member dsm_member;

/* What a protocol does for a member. Times are µs of CLOCK_MONOTONIC. */
typedef struct dsm_protocol {
  const char *name;
  /* A message in words, as snprintf; for traces. Behind a tab its numbers, as name=1 other=2. */
  int (*describe)(const dsm_letter *letter, char *text, size_t room);
  /* Makes member->state, from what was kept if it was. DSM_NO_REPLICAS: that is lost. */
  dsm_status (*open)(dsm_member *member, uint64_t now_us);
  void (*close)(dsm_member *member);
  void (*receive)(dsm_member *member, const dsm_letter *letter, uint64_t now_us);
  void (*tick)(dsm_member *member, uint64_t now_us); /* at the latest when member->wake_us says */
  /* To be decided; asked again until it is. */
  void (*propose)(dsm_member *member, dsm_cut cut, uint64_t now_us);
  /* Is to call dsm_member_answer(upto) once the member knows of all that was decided by now. */
  void (*read)(dsm_member *member, uint64_t upto, uint64_t now_us);
  /* The kernel says that the process which drove that seat has ended. */
  void (*died)(dsm_member *member, unsigned seat, uint64_t now_us);
} dsm_protocol;

extern const dsm_protocol dsm_raft_protocol, dsm_paxos_protocol, dsm_two_phase_protocol;

/* How letters leave; false: it is lost. */
typedef bool dsm_member_post(void *driver, dsm_member *member, dsm_letter *letter);

struct dsm_member {
  const dsm_protocol *protocol;
  dsm_space *space;
  dsm_member_post *post;
  void *driver;
  const dsm_atomic_u32 *stopping;
  void *state;    /* the protocol's */
  dsm_sync trace; /* a queue, once somebody has listened */
  dsm_group group;
  unsigned seat;
  uint32_t epoch;
  uint64_t walk[DSM_SEATS_MAX];     /* the latest cut of each seat that is decided */
  uint64_t wake_us;                 /* when it wants to look at the clock */
  uint64_t asked[DSM_SEATS_MAX];    /* the latest proposal for each seat, … */
  uint64_t asked_us[DSM_SEATS_MAX]; /* … and when it was made; 0: it is to be made anew */
  uint64_t reads_asked, reads_us;
};

static inline dsm_member_shm *dsm_member_words(const dsm_member *member) {
  return &member->group.seats[member->seat].state->member;
}

/* Whether there is something that it must find again. */
static inline bool dsm_member_has_kept(const dsm_member *member) {
  return dsm_load_relaxed_u32(&dsm_member_words(member)->born) > member->epoch;
}

static inline uint32_t dsm_member_epoch_wanted(const dsm_member *member) {
  return dsm_load_acquire_u32(&member->group.seats[0].state->epoch);
}

/* Begins, in the epoch that is wanted; or is silent. DSM_RETRY: others are in an earlier one. */
dsm_status dsm_member_open(dsm_member *member, uint64_t now_us);

/* The member is to end. What it was keeping or moving then may not be kept or moved, so it says
 * nothing that could rest on that. */
static inline bool dsm_member_stops(const dsm_member *member) {
  return dsm_load_acquire_u32(member->stopping) == 1;
}

static inline bool dsm_member_is_driven(const dsm_member *member, unsigned seat) {
  return dsm_load_relaxed_u64(&member->group.seats[seat].state->member.driver) != 0;
}

/* The first seat that is driven, our own if there is none before; `except` is not looked at. */
unsigned dsm_member_first(const dsm_member *member, unsigned except);

void dsm_member_send(dsm_member *member, unsigned to, uint8_t kind, const void *body,
                     uint32_t bytes);

/* Keeps a few bytes under a number of the member's own; returns once they are safe. */
void dsm_member_keep(dsm_member *member, uint32_t number, const void *bytes, uint32_t length);
/* DSM_NOT_FOUND, DSM_NO_REPLICAS; or it holds at most `room` bytes: *length of them. */
dsm_status dsm_member_kept(dsm_member *member, uint32_t number, void *bytes, uint32_t room,
                           uint32_t *length);

/* A record that all members of the region share, past the emulated links: *version 0 if it is not
 * there. It is put only if it still has that version: DSM_VERSION_CONFLICT. */
dsm_status dsm_member_shared(dsm_member *member, void *bytes, uint32_t room, uint64_t *version);
dsm_status dsm_member_share(dsm_member *member, const void *bytes, uint32_t length,
                            uint64_t version);

/* Whether there are such requests: a cut that came by letter may be anything. */
bool dsm_member_has(const dsm_member *member, dsm_cut cut);
/* Another leads: what the one before had not decided is proposed anew. */
static inline void dsm_member_ask_anew(dsm_member *member) {
  memset(member->asked_us, 0, sizeof member->asked_us);
}

/* The next cut of the sequence. */
void dsm_member_decide(dsm_member *member, dsm_cut cut);
/* The sequence as it was when these were the latest cuts: for who has missed the ones before. */
void dsm_member_decide_all(dsm_member *member, const uint64_t *walk);
/* After decisions: whoever follows may go as far as this member knows. */
void dsm_member_publish(dsm_member *member);
void dsm_member_answer(dsm_member *member, uint64_t upto);
/* For people: who leads, in which term or ballot; leader DSM_SEATS_MAX: nobody. */
void dsm_member_show(dsm_member *member, uint64_t term, unsigned leader);

/* It says nothing any more: what it had kept is lost, or its protocol cannot go on. */
static inline void dsm_member_fall_silent(dsm_member *member) {
  member->state = NULL;
  dsm_store_release_u64(&dsm_member_words(member)->view, DSM_MEMBER_SILENT);
}

static inline uint64_t dsm_cut_pack(dsm_cut cut) {
  return cut.upto << 3 | cut.seat;
}

static inline dsm_cut dsm_cut_unpack(uint64_t packed) {
  return (dsm_cut){packed >> 3, packed & 7};
}

#endif
