/* Tests two-phase commit. Fixed cases cover each transition. Random walks then run one transaction
 * over a network that drops, duplicates and reorders messages, with nodes that lose all state when
 * they crash.
 *
 * Build with csrc/proto/two_phase_commit.c and csrc/base/{check,status}.c. A failure aborts and
 * prints the line and, for a walk, the seed.
 */
#include "../../csrc/base/check.h"
#include "../../csrc/proto/two_phase_commit.h"

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const dsm_two_phase_options options = {1000, 100};

static dsm_two_phase_outputs out;

static dsm_two_phase_outputs *fresh(void) {
  dsm_two_phase_outputs_clear(&out);
  return &out;
}

static dsm_two_phase_message say(uint32_t kind, uint32_t from, uint32_t to, uint32_t vote) {
  return (dsm_two_phase_message){7, kind, vote, from, to};
}

static void votes_decide(void) {
  dsm_coordinator coordinator;
  DSM_ASSERT(dsm_coordinator_init(&coordinator, 7, 0, 0, &options) == DSM_USAGE);
  DSM_ASSERT(dsm_coordinator_init(&coordinator, 7, 64, 1, &options) == DSM_USAGE);
  DSM_ASSERT(dsm_coordinator_init(&coordinator, 7, 0, 0x6, &options) == DSM_OK);
  DSM_ASSERT(dsm_coordinator_begin(&coordinator, 10, fresh()) == DSM_OK);
  DSM_ASSERT(out.message_count == 2);
  DSM_ASSERT(dsm_coordinator_begin(&coordinator, 10, fresh()) == DSM_USAGE);

  dsm_two_phase_message yes = say(DSM_TWO_PHASE_VOTE, 1, 0, DSM_VOTE_YES);
  DSM_ASSERT(dsm_coordinator_receive(&coordinator, &yes, fresh()) == DSM_OK);
  DSM_ASSERT(dsm_coordinator_receive(&coordinator, &yes, fresh()) == DSM_OK);
  DSM_ASSERT(coordinator.state == DSM_COORDINATOR_PREPARING); /* a repeated vote is one vote */
  yes.from = 3;
  DSM_ASSERT(dsm_coordinator_receive(&coordinator, &yes, fresh()) == DSM_OK);
  DSM_ASSERT(coordinator.state == DSM_COORDINATOR_PREPARING); /* it is not a participant */
  dsm_coordinator_tick(&coordinator, 110, fresh());
  /* Only the one that has not voted. */
  DSM_ASSERT(out.message_count == 1 && out.messages[0].to == 2);

  yes.from = 2;
  DSM_ASSERT(dsm_coordinator_receive(&coordinator, &yes, fresh()) == DSM_OK);
  DSM_ASSERT(out.decide && out.message_count == 0 && out.outcome == DSM_OUTCOME_NONE);
  DSM_ASSERT(dsm_coordinator_abort(&coordinator, fresh()) == DSM_RETRY);
  dsm_coordinator_tick(&coordinator, 5000, fresh());
  DSM_ASSERT(coordinator.state == DSM_COORDINATOR_DECIDING && out.message_count == 0);
  DSM_ASSERT(dsm_coordinator_decided(&coordinator, DSM_OUTCOME_NONE, fresh()) == DSM_USAGE);
  dsm_coordinator late = coordinator;
  DSM_ASSERT(dsm_coordinator_decided(&coordinator, DSM_OUTCOME_COMMITTED, fresh()) == DSM_OK);
  DSM_ASSERT(out.outcome == DSM_OUTCOME_COMMITTED && out.message_count == 2);
  DSM_ASSERT(out.messages[1].kind == DSM_TWO_PHASE_COMMIT && out.messages[1].to == 2);
  DSM_ASSERT(dsm_coordinator_decided(&late, DSM_OUTCOME_ABORTED, fresh()) == DSM_OK);
  DSM_ASSERT(out.outcome == DSM_OUTCOME_ABORTED && out.message_count == 2);
  DSM_ASSERT(out.messages[1].kind == DSM_TWO_PHASE_ABORT);
}

static void one_no_aborts(void) {
  dsm_coordinator coordinator;
  DSM_ASSERT(dsm_coordinator_init(&coordinator, 7, 0, 0xe, &options) == DSM_OK);
  DSM_ASSERT(dsm_coordinator_begin(&coordinator, 0, fresh()) == DSM_OK);
  dsm_two_phase_message vote = say(DSM_TWO_PHASE_VOTE, 2, 0, DSM_VOTE_NO);
  DSM_ASSERT(dsm_coordinator_receive(&coordinator, &vote, fresh()) == DSM_OK);
  DSM_ASSERT(out.outcome == DSM_OUTCOME_ABORTED && !out.decide);
  DSM_ASSERT(out.message_count == 2 && out.messages[0].to == 1 && out.messages[1].to == 3);
  vote = say(DSM_TWO_PHASE_VOTE, 3, 0, DSM_VOTE_YES); /* crossed the ABORT */
  DSM_ASSERT(dsm_coordinator_receive(&coordinator, &vote, fresh()) == DSM_OK);
  DSM_ASSERT(out.message_count == 1 && out.messages[0].kind == DSM_TWO_PHASE_ABORT);

  DSM_ASSERT(dsm_coordinator_init(&coordinator, 7, 0, 0x2, &options) == DSM_OK);
  DSM_ASSERT(dsm_coordinator_begin(&coordinator, 0, fresh()) == DSM_OK);
  dsm_coordinator_tick(&coordinator, 999, fresh());
  DSM_ASSERT(coordinator.state == DSM_COORDINATOR_PREPARING);
  dsm_coordinator_tick(&coordinator, 1000, fresh());
  DSM_ASSERT(coordinator.outcome == DSM_OUTCOME_ABORTED);
}

/* The walk: node 0 coordinates, nodes 1 to 3 take part. `word` is what has been written. */
enum { PARTIES = 4, NET_MAX = 256 };

static struct walk {
  dsm_coordinator coordinator;
  dsm_participant participants[PARTIES];
  dsm_two_phase_message net[NET_MAX];
  uint32_t net_count;
  uint64_t now_us, random;
  bool coordinator_known, committed, aborted;
  dsm_two_phase_outcome word;
  dsm_two_phase_vote votes[PARTIES]; /* a node repeats its vote when it is asked again */
} walk;

static uint32_t dice(uint32_t sides) {
  walk.random ^= walk.random << 13;
  walk.random ^= walk.random >> 7;
  walk.random ^= walk.random << 17;
  return (uint32_t)((walk.random >> 20) % sides);
}

static dsm_two_phase_outcome decide(dsm_two_phase_outcome wanted) {
  if (walk.word == DSM_OUTCOME_NONE) walk.word = wanted;
  return walk.word;
}

static void see(dsm_two_phase_outcome outcome) {
  walk.committed |= outcome == DSM_OUTCOME_COMMITTED;
  walk.aborted |= outcome == DSM_OUTCOME_ABORTED;
  DSM_ASSERT(!(walk.committed && walk.aborted));
}

static void absorb(void) {
  /* A full network loses the message, as any network may. */
  for (uint32_t i = 0; i < out.message_count; i++)
    if (walk.net_count < NET_MAX) walk.net[walk.net_count++] = out.messages[i];
  see(out.outcome);
}

static void coordinate(void) {
  if (out.decide) {
    dsm_two_phase_outcome held = decide(DSM_OUTCOME_COMMITTED);
    DSM_ASSERT(dsm_coordinator_decided(&walk.coordinator, held, fresh()) == DSM_OK);
  }
  absorb();
}

static void take_part(const dsm_two_phase_message *message) {
  dsm_participant *side = &walk.participants[message->to];
  if (side->transaction == 0) {
    DSM_ASSERT(dsm_participant_init(side, 7, message->to, 0) == DSM_OK);
    if (message->kind == DSM_TWO_PHASE_COMMIT) dsm_participant_recover(side);
  }
  DSM_ASSERT(dsm_participant_receive(side, message, fresh()) == DSM_OK);
  if (out.vote_wanted) {
    DSM_ASSERT(dsm_participant_vote(side, walk.votes[message->to], &out) == DSM_OK);
  }
  absorb();
  if (side->state == DSM_PARTICIPANT_COMMITTED) see(DSM_OUTCOME_COMMITTED);
  if (side->state == DSM_PARTICIPANT_ABORTED) see(DSM_OUTCOME_ABORTED);
}

static void deliver(dsm_two_phase_message message) {
  if (message.to != 0) {
    take_part(&message);
  } else if (walk.coordinator_known && message.kind == DSM_TWO_PHASE_VOTE) {
    DSM_ASSERT(dsm_coordinator_receive(&walk.coordinator, &message, fresh()) == DSM_OK);
    coordinate();
  }
}

/* A prepared participant that has waited too long reads the decision word and closes it. */
static void exhaust_spin(uint32_t node) {
  if (walk.participants[node].state != DSM_PARTICIPANT_PREPARED) return;
  bool committed = decide(DSM_OUTCOME_ABORTED) == DSM_OUTCOME_COMMITTED;
  deliver(say(committed ? DSM_TWO_PHASE_COMMIT : DSM_TWO_PHASE_ABORT, 0, node, 0));
}

static void tick(void) {
  if (!walk.coordinator_known) return;
  dsm_coordinator_tick(&walk.coordinator, walk.now_us, fresh());
  coordinate();
}

static void step(void) {
  uint32_t action = dice(1000), node = dice(PARTIES);
  walk.now_us += dice(20);
  if (action < 700 && walk.net_count != 0) {
    uint32_t chosen = dice(walk.net_count);
    dsm_two_phase_message message = walk.net[chosen];
    if (dice(10) != 0)
      walk.net[chosen] = walk.net[--walk.net_count]; /* otherwise it is delivered again */
    if (dice(10) != 0) deliver(message);
  } else if (action < 980) {
    tick();
  } else if (action < 990) {
    exhaust_spin(node);
  } else if (node == 0) {
    walk.coordinator_known = false;
  } else {
    memset(&walk.participants[node], 0, sizeof walk.participants[node]);
  }
}

static dsm_two_phase_outcome walk_once(uint64_t seed) {
  memset(&walk, 0, sizeof walk);
  walk.random = seed * UINT64_C(0x9e3779b97f4a7c15) + 1;
  walk.coordinator_known = true;
  for (uint32_t i = 0; i < PARTIES; i++) walk.votes[i] = dice(20) == 0 ? DSM_VOTE_NO : DSM_VOTE_YES;
  DSM_ASSERT(dsm_coordinator_init(&walk.coordinator, 7, 0, 0xe, &options) == DSM_OK);
  DSM_ASSERT(dsm_coordinator_begin(&walk.coordinator, 0, fresh()) == DSM_OK);
  absorb();
  for (int i = 0; i < 100; i++) step();
  /* Afterward all messages arrive, and every node must finish. */
  for (int i = 0; i < 20; i++) {
    walk.now_us += 100;
    tick();
    while (walk.net_count != 0) deliver(walk.net[--walk.net_count]);
  }
  if (walk.coordinator_known) DSM_ASSERT(walk.coordinator.state == DSM_COORDINATOR_DONE);
  for (uint32_t node = 1; node < PARTIES; node++) {
    exhaust_spin(node);
    DSM_ASSERT(walk.participants[node].state != DSM_PARTICIPANT_PREPARED);
  }
  return walk.committed ? DSM_OUTCOME_COMMITTED : DSM_OUTCOME_ABORTED;
}

static uint64_t seed_now;

static void print_seed(int signal_number) {
  (void)signal_number;
  fprintf(stderr, "in the walk of seed %llu\n", (unsigned long long)seed_now);
}

int main(int argc, char **argv) {
  uint64_t walks = argc > 1 ? strtoull(argv[1], NULL, 10) : 20000;
  uint64_t committed = 0;
  signal(SIGABRT, print_seed);
  votes_decide();
  one_no_aborts();
  for (seed_now = 1; seed_now <= walks; seed_now++)
    committed += walk_once(seed_now) == DSM_OUTCOME_COMMITTED;
  DSM_ASSERT(committed > walks / 4 && committed < walks * 9 / 10);
  printf("two_phase_commit: %llu walks, %llu committed\n", (unsigned long long)walks,
         (unsigned long long)committed);
  return 0;
}
