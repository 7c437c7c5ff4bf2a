/* Gossip membership: tracks the cluster's members, their incarnations and their liveness.
 *
 * Sources: Das, Gupta, Motivala, "SWIM" (2002), sections 3 (probing), 4.1 (piggybacked gossip), 4.2
 * (suspicion and incarnations) and 4.3 (round-robin probing). Dadgar et al., "Lifeguard" (2018),
 * for local health and for suspicion timeouts that shrink with independent confirmations.
 *
 *   I  a member's status is a pair (incarnation, state). A merge takes the greater pair (alive <
 *      suspect < dead < left), so the order and repetition of updates do not matter
 *   I  only a member itself increments its incarnation, in order to refute a claim about it
 *   I  a member is declared dead only after it has been suspect for the suspicion timeout
 *
 * The code is pure: the caller owns the struct and its table, passes `now_us` and sends the
 * messages. One thread at a time per struct. Nothing is persisted. A restarted member learns its
 * last refutation from the others, and refutes with a higher incarnation.
 */
#ifndef DSM_TESTING_MEMBERSHIP_H
#define DSM_TESTING_MEMBERSHIP_H

#include "../proto/failure_detector.h"

enum {
  DSM_MEMBERSHIP_UPDATES_MAX = 32,
  DSM_MEMBERSHIP_MESSAGES_MAX = 8,
  DSM_MEMBERSHIP_CHANGES_MAX = 40,
  DSM_MEMBERSHIP_CONFIRMERS_MAX = 8,
  DSM_MEMBERSHIP_RELAYS_MAX = 64,
};

typedef enum dsm_member_state {
  DSM_MEMBER_UNKNOWN,
  DSM_MEMBER_ALIVE,
  DSM_MEMBER_SUSPECT,
  DSM_MEMBER_DEAD,
  DSM_MEMBER_LEFT,
} dsm_member_state;

typedef struct dsm_member_update {
  uint64_t incarnation;
  uint32_t node;
  uint32_t accuser; /* SUSPECT: the member that raised the suspicion */
  uint32_t state;
} dsm_member_update;

typedef enum dsm_membership_kind {
  DSM_MEMBERSHIP_PING = 1,
  DSM_MEMBERSHIP_PING_REQ,
  DSM_MEMBERSHIP_ACK,
} dsm_membership_kind;

typedef struct dsm_membership_message {
  uint64_t sequence;
  uint32_t kind;
  uint32_t from, to;
  uint32_t about; /* PING_REQ: the member to ping; ACK: the member that is alive */
  uint32_t update_count;
  dsm_member_update updates[DSM_MEMBERSHIP_UPDATES_MAX];
} dsm_membership_message;

typedef struct dsm_membership_outputs {
  dsm_membership_message messages[DSM_MEMBERSHIP_MESSAGES_MAX];
  dsm_member_update changes[DSM_MEMBERSHIP_CHANGES_MAX]; /* changes of the table, in order */
  uint32_t message_count, change_count;
} dsm_membership_outputs;

typedef struct dsm_member_record {
  uint64_t incarnation;
  uint64_t suspect_since_us;
  uint32_t confirmers[DSM_MEMBERSHIP_CONFIRMERS_MAX]; /* SUSPECT: the first is the accuser */
  uint32_t confirmer_count;
  uint32_t transmits; /* number of messages that have carried this update */
  dsm_member_state state;
} dsm_member_record;

typedef struct dsm_membership_options {
  uint64_t probe_interval_us, probe_timeout_us;
  uint64_t suspicion_min_us, suspicion_max_us;
  uint64_t seed;
  /* Confirmations that reduce the suspicion timeout to its minimum. A cluster that is too small to
   * provide them uses the minimum immediately. */
  uint32_t confirmations;
  uint32_t indirect;   /* members asked to ping on this node's behalf */
  uint32_t retell;     /* each update is sent retell × ceil(log10(members + 1)) times */
  uint32_t dead_every; /* every n-th probe goes to a dead member, so that partitions heal */
  uint32_t health_max;
} dsm_membership_options;

typedef struct dsm_membership_relay {
  uint64_t sequence, origin_sequence;
  uint32_t origin;
} dsm_membership_relay;

typedef struct dsm_membership {
  dsm_membership_options options;
  dsm_member_record *members; /* one per node number; owned by the caller */
  dsm_local_health health;
  dsm_membership_relay relays[DSM_MEMBERSHIP_RELAYS_MAX];
  uint64_t random;
  uint64_t sequence;
  uint64_t probe_sequence, probe_timeout_at_us, probe_end_us;
  uint32_t capacity, node;
  uint32_t alive_count, suspect_count; /* excluding this node */
  uint32_t probes, next_relay, next_filler;
  uint32_t order_start, order_stride, order_done; /* a round of probing is start + i·stride */
  uint32_t probed; /* the member being probed; `capacity` when none */
  bool asked;      /* the indirect probes have been sent */
} dsm_membership;

/* Lifeguard section IV.B. The timeout falls from max to min with the logarithm of the independent
 * confirmations. It is rounded down to whole milliseconds. */
uint64_t dsm_suspicion_timeout_us(uint32_t confirmations, uint32_t expected, uint64_t min_us,
                                  uint64_t max_us);

dsm_status dsm_membership_init(dsm_membership *membership, dsm_member_record *members,
                               uint32_t capacity, uint32_t node, uint64_t incarnation,
                               const dsm_membership_options *options, uint64_t now_us);
/* Applies an update from an external source. A node learns of its first members this way. */
dsm_status dsm_membership_apply(dsm_membership *membership, const dsm_member_update *update,
                                uint64_t now_us, dsm_membership_outputs *outputs);
/* Adds a live member without gossip, from a list that all nodes share. Use it to start many nodes
 * at once. Returns DSM_USAGE for this node itself or for a known member. */
dsm_status dsm_membership_know(dsm_membership *membership, uint32_t node, uint64_t incarnation);
dsm_status dsm_membership_receive(dsm_membership *membership, const dsm_membership_message *message,
                                  uint64_t now_us, dsm_membership_outputs *outputs);
void dsm_membership_tick(dsm_membership *membership, uint64_t now_us,
                         dsm_membership_outputs *outputs);
/* Immediately notifies `indirect` members that this node is leaving. */
void dsm_membership_leave(dsm_membership *membership, dsm_membership_outputs *outputs);
void dsm_membership_outputs_clear(dsm_membership_outputs *outputs);

/* Shared by the two files of the implementation. */
void dsm__membership_compose(dsm_membership *membership, uint32_t kind, uint32_t to,
                             uint64_t sequence, uint32_t about, dsm_membership_outputs *outputs);
void dsm__membership_accuse(dsm_membership *membership, uint32_t node, uint64_t now_us,
                            dsm_membership_outputs *outputs);

#endif
