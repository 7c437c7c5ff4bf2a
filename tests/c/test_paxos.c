/* Tests Paxos. Fixed cases cover the acceptor and the one-round path. Random walks then run a
 * register over a network that drops, duplicates and reorders messages, with acceptors that crash
 * before their promises are durable.
 *
 * Build with csrc/proto/{paxos,caspaxos}.c and csrc/base/{check,status}.c. A failure aborts
 * and prints the line and the seed.
 */
#include "../../csrc/base/check.h"
#include "../../csrc/proto/caspaxos.h"

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static dsm_paxos_outputs out;
static const dsm_paxos_options options = {50, 10, 1};

static dsm_paxos_outputs *fresh(void) {
  dsm_paxos_outputs_clear(&out);
  return &out;
}

static dsm_paxos_value text(const char *characters) {
  dsm_paxos_value value;
  DSM_ASSERT(dsm_paxos_value_set(&value, characters, (uint32_t)strlen(characters)) == DSM_OK);
  return value;
}

static void acceptor_by_hand(void) {
  dsm_acceptor acceptor = {0};
  dsm_paxos_message message = {.kind = DSM_PAXOS_PREPARE, .from = 4};
  DSM_ASSERT(dsm_acceptor_receive(&acceptor, 1, &message, fresh()) == DSM_USAGE); /* no ballot */
  message.ballot = (dsm_ballot){5, 4, 1};
  DSM_ASSERT(dsm_acceptor_receive(&acceptor, 1, &message, fresh()) == DSM_OK);
  DSM_ASSERT(out.persist && out.now_count == 0 && out.once_durable_count == 1);
  DSM_ASSERT(out.once_durable[0].kind == DSM_PAXOS_PROMISE && out.once_durable[0].to == 1u << 4);
  DSM_ASSERT(dsm_acceptor_receive(&acceptor, 1, &message, fresh()) == DSM_OK);
  DSM_ASSERT(!out.persist && out.once_durable_count == 1); /* repeated: answered, not written */

  dsm_paxos_message lower = message;
  lower.kind = DSM_PAXOS_ACCEPT;
  lower.ballot.counter = 4;
  lower.next.counter = 5;
  DSM_ASSERT(dsm_acceptor_receive(&acceptor, 1, &lower, fresh()) == DSM_OK);
  DSM_ASSERT(out.now_count == 1 && out.now[0].kind == DSM_PAXOS_REFUSE && !out.persist);
  DSM_ASSERT(out.now[0].accepted.counter == 5);

  message.kind = DSM_PAXOS_ACCEPT;
  message.value = text("v");
  message.next = (dsm_ballot){6, 4, 1};
  DSM_ASSERT(dsm_acceptor_receive(&acceptor, 1, &message, fresh()) == DSM_OK);
  DSM_ASSERT(acceptor.promised.counter == 6 && acceptor.accepted.counter == 5 && out.persist);
  DSM_ASSERT(out.once_durable[0].next.counter == 6);
  DSM_ASSERT(dsm_acceptor_receive(&acceptor, 1, &message, fresh()) == DSM_OK);
  DSM_ASSERT(out.once_durable[0].kind == DSM_PAXOS_ACCEPTED && !out.persist);
  message.next.counter = 5;
  DSM_ASSERT(dsm_acceptor_receive(&acceptor, 1, &message, fresh()) == DSM_USAGE);
  message.value.size = DSM_PAXOS_VALUE_BYTES_MAX + 1;
  DSM_ASSERT(dsm_acceptor_receive(&acceptor, 1, &message, fresh()) == DSM_USAGE);
}

/* Each acceptor of a random walk has a current state and a durable one. */
enum { ACCEPTORS = 3, PROPOSERS = 3, NET_MAX = 256 };

static struct walk {
  dsm_acceptor acceptors[ACCEPTORS], durable[ACCEPTORS];
  dsm_register registers[PROPOSERS];
  dsm_proposer_identity identities[PROPOSERS];
  dsm_paxos_message net[NET_MAX], held[NET_MAX]; /* held: wait for their acceptor's disk */
  uint32_t net_count, held_count;
  uint64_t now_us, random;
  /* A register that counts: every change adds one. */
  uint64_t started, refused, done, highest, at_begin[PROPOSERS];
} walk;

static uint64_t seed_now;

static void print_seed(int signal_number) {
  (void)signal_number;
  fprintf(stderr, "in the walk of seed %llu\n", (unsigned long long)seed_now);
}

static uint32_t dice(uint32_t sides) {
  walk.random ^= walk.random << 13;
  walk.random ^= walk.random >> 7;
  walk.random ^= walk.random << 17;
  return (uint32_t)((walk.random >> 20) % sides);
}

static void post(dsm_paxos_message message) {
  for (uint64_t left = message.to; left != 0; left &= left - 1) {
    message.to = left & -left;
    if (walk.net_count < NET_MAX) walk.net[walk.net_count++] = message;
  }
}

/* Acceptors are nodes 0 to 2, proposers nodes 3 to 5; only acceptors wait for a disk here. */
static void absorb(void) {
  dsm_paxos_outputs taken = out;
  for (uint32_t i = 0; i < taken.now_count; i++) post(taken.now[i]);
  for (uint32_t i = 0; i < taken.once_durable_count; i++) {
    if (taken.once_durable[i].from >= ACCEPTORS)
      post(taken.once_durable[i]);
    else if (walk.held_count < NET_MAX)
      walk.held[walk.held_count++] = taken.once_durable[i];
  }
}

static void flush(uint32_t acceptor) {
  walk.durable[acceptor] = walk.acceptors[acceptor];
  for (uint32_t i = 0; i < walk.held_count;) {
    if (walk.held[i].from != acceptor) {
      i++;
      continue;
    }
    post(walk.held[i]);
    walk.held[i] = walk.held[--walk.held_count];
  }
}

static void crash(uint32_t acceptor) {
  walk.acceptors[acceptor] = walk.durable[acceptor];
  for (uint32_t i = 0; i < walk.held_count;)
    if (walk.held[i].from == acceptor)
      walk.held[i] = walk.held[--walk.held_count];
    else
      i++;
}

static uint64_t count_in(const dsm_paxos_value *value) {
  uint64_t count = 0;
  if (value->present) memcpy(&count, value->bytes, sizeof count);
  return count;
}

static void complete(uint32_t proposer) {
  dsm_register *reg = &walk.registers[proposer];
  if (out.change_wanted) {
    uint64_t count = count_in(&reg->round.value) + 1;
    dsm_paxos_value value;
    DSM_ASSERT(dsm_paxos_value_set(&value, &count, sizeof count) == DSM_OK);
    absorb();
    DSM_ASSERT(dsm_register_change(reg, &walk.identities[proposer], &value, walk.now_us, fresh()) ==
               DSM_OK);
  } else if (out.outcome == DSM_CHANGE_DONE) {
    /* Linearizable: the result exceeds all those reported before this change started, and is
     * unique. */
    uint64_t count = count_in(&reg->round.value);
    DSM_ASSERT(count > walk.at_begin[proposer]);
    if (count > walk.highest) walk.highest = count;
    walk.done++;
  } else if (out.outcome == DSM_CHANGE_REFUSED) {
    walk.refused++;
  }
  absorb();
}

static void deliver(const dsm_paxos_message *message) {
  uint32_t to = (uint32_t)__builtin_ctzll(message->to);
  fresh();
  if (to < ACCEPTORS) {
    DSM_ASSERT(dsm_acceptor_receive(&walk.acceptors[to], to, message, &out) == DSM_OK);
    absorb();
  } else {
    dsm_register_receive(&walk.registers[to - ACCEPTORS], &walk.identities[to - ACCEPTORS], message,
                         walk.now_us, &out);
    complete(to - ACCEPTORS);
  }
}

static void tick(uint32_t proposer) {
  dsm_register_tick(&walk.registers[proposer], &walk.identities[proposer], walk.now_us, fresh());
  complete(proposer);
}

static void begin(uint32_t proposer) {
  dsm_register *reg = &walk.registers[proposer];
  if (reg->busy) return;
  walk.at_begin[proposer] = walk.highest;
  walk.started++;
  DSM_ASSERT(dsm_register_begin(reg, &walk.identities[proposer], false, walk.now_us,
                                walk.now_us + 2000, fresh()) == DSM_OK);
  complete(proposer);
}

static void step(void) {
  uint32_t action = dice(100);
  walk.now_us += dice(8);
  if (action < 70 && walk.net_count != 0) {
    uint32_t chosen = dice(walk.net_count);
    dsm_paxos_message message = walk.net[chosen];
    if (dice(12) != 0)
      walk.net[chosen] = walk.net[--walk.net_count]; /* otherwise it is delivered again */
    if (dice(12) != 0) deliver(&message);
  } else if (action < 85) {
    flush(dice(ACCEPTORS));
  } else if (action < 97) {
    tick(dice(PROPOSERS));
  } else if (action < 99) {
    crash(dice(ACCEPTORS));
  } else {
    begin(dice(PROPOSERS));
  }
}

static void start(uint64_t seed) {
  memset(&walk, 0, sizeof walk);
  walk.random = seed * UINT64_C(0x9e3779b97f4a7c15) + 1;
  seed_now = seed;
  for (uint32_t i = 0; i < PROPOSERS; i++) {
    dsm_paxos_options own = options;
    own.seed = seed + i;
    walk.identities[i] = (dsm_proposer_identity){.node = ACCEPTORS + i, .incarnation = 1};
    dsm_paxos_config config = dsm_paxos_config_majority(7);
    DSM_ASSERT(dsm_register_init(&walk.registers[i], 0, &config, &own) == DSM_OK);
  }
}

static void calm(int rounds) {
  for (int i = 0; i < rounds; i++) {
    walk.now_us += 100;
    for (uint32_t n = 0; n < ACCEPTORS; n++) flush(n);
    tick((uint32_t)i % PROPOSERS);
    for (uint32_t n = 0; n < ACCEPTORS; n++) flush(n);
    while (walk.net_count != 0) {
      dsm_paxos_message message = walk.net[--walk.net_count];
      deliver(&message);
      for (uint32_t n = 0; n < ACCEPTORS; n++) flush(n);
    }
  }
}

static void one_round_when_stable(void) {
  start(1);
  uint32_t prepares = 0, accepts = 0;
  for (int change = 0; change < 5; change++) {
    begin(0);
    for (uint32_t i = 0; i < walk.net_count; i++) {
      prepares += walk.net[i].kind == DSM_PAXOS_PREPARE;
      accepts += walk.net[i].kind == DSM_PAXOS_ACCEPT;
    }
    calm(3);
    DSM_ASSERT(walk.registers[0].stable);
  }
  /* The first change asks for promises. The other four start with ACCEPT. */
  DSM_ASSERT(prepares == ACCEPTORS && accepts == 4 * ACCEPTORS && walk.highest == 5);
}

int main(int argc, char **argv) {
  uint64_t walks = argc > 1 ? strtoull(argv[1], NULL, 10) : 1500, unknown = 0, done = 0;
  signal(SIGABRT, print_seed);
  acceptor_by_hand();
  one_round_when_stable();
  for (uint64_t seed = 1; seed <= walks; seed++) {
    start(seed);
    for (int i = 0; i < 1500; i++) step();
    calm(200);
    begin(0);
    calm(200);
    DSM_ASSERT(!walk.registers[0].busy);
    /* At most once: the register's count is between the completed and the possibly completed. */
    DSM_ASSERT(walk.done <= walk.highest && walk.highest <= walk.started - walk.refused);
    done += walk.done;
    unknown += walk.started - walk.refused - walk.done;
  }
  DSM_ASSERT(done > walks && unknown > 0);
  printf("paxos: %llu walks, %llu changes done, %llu unknown\n", (unsigned long long)walks,
         (unsigned long long)done, (unsigned long long)unknown);
  return 0;
}
