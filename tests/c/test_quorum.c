/* Tests quorums against the test data of etcd's Raft (quorum/testdata: majority_commit,
 * majority_vote), and random quorums against a direct count. */
#include <string.h>

#include "../../csrc/proto/quorum.h"
#include "check_main.h"

/* Ids as hexadecimal digits (C stands for the one id there that does not fit a word); indexes and
 * votes in the order of the ids. */
static const struct {
  const char *voters;
  uint64_t indexes[6], committed;
} commits[] = {
    {"1", {0}, 0},
    {"1", {12}, 12},
    {"12", {0, 0}, 0},
    {"12", {12, 0}, 0},
    {"12", {12, 5}, 5},
    {"123", {0, 0, 0}, 0},
    {"123", {12, 0, 0}, 0},
    {"123", {12, 5, 0}, 5},
    {"123", {12, 5, 6}, 6},
    {"123", {12, 5, 4}, 5},
    {"123", {5, 5, 0}, 5},
    {"123", {5, 5, 12}, 5},
    {"123", {100, 101, 103}, 101},
    {"12345", {101, 104, 103, 103, 0}, 103},
    {"12345", {101, 102, 103, 103, 0}, 102},
    {"123", {100, 101, 99}, 100},
};

static const struct {
  const char *voters, *votes;
  dsm_vote_result result;
} votes[] = {
    {"1", "_", DSM_VOTE_PENDING},
    {"1", "n", DSM_VOTE_LOST},
    {"C", "y", DSM_VOTE_WON},
    {"48", "__", DSM_VOTE_PENDING},
    {"48", "n_", DSM_VOTE_LOST},
    {"48", "y_", DSM_VOTE_PENDING},
    {"48", "ny", DSM_VOTE_LOST},
    {"48", "yy", DSM_VOTE_WON},
    {"247", "___", DSM_VOTE_PENDING},
    {"247", "n__", DSM_VOTE_PENDING},
    {"247", "y__", DSM_VOTE_PENDING},
    {"247", "nn_", DSM_VOTE_LOST},
    {"247", "yn_", DSM_VOTE_PENDING},
    {"247", "yy_", DSM_VOTE_WON},
    {"247", "yyn", DSM_VOTE_WON},
    {"247", "nyn", DSM_VOTE_LOST},
    {"1234567", "yyny___", DSM_VOTE_PENDING},
    {"1234567", "_yy_nyn", DSM_VOTE_PENDING},
    {"1234567", "yyny_ny", DSM_VOTE_WON},
    {"1234567", "yy_nynn", DSM_VOTE_PENDING},
    {"1234567", "yynynnn", DSM_VOTE_LOST},
    {"1", "y", DSM_VOTE_WON},
};

static int id_of(char digit) {
  return digit <= '9' ? digit - '0' : digit - 'A' + 10;
}

static uint64_t set_of(const char *ids) {
  uint64_t set = 0;
  for (; *ids; ids++) set |= UINT64_C(1) << id_of(*ids);
  return set;
}

static void test_published_commits(void) {
  for (size_t i = 0; i < sizeof commits / sizeof *commits; i++) {
    uint64_t acknowledged[DSM_QUORUM_NODES_MAX] = {0};
    for (int k = 0; commits[i].voters[k]; k++)
      acknowledged[id_of(commits[i].voters[k])] = commits[i].indexes[k];
    CHECK_EQUAL(dsm_quorum_committed(set_of(commits[i].voters), acknowledged),
                commits[i].committed);
  }
}

static void test_published_votes(void) {
  for (size_t i = 0; i < sizeof votes / sizeof *votes; i++) {
    uint64_t voters = set_of(votes[i].voters), yes = 0, no = 0;
    CHECK_EQUAL(strlen(votes[i].votes), strlen(votes[i].voters));
    for (int k = 0; votes[i].voters[k]; k++) {
      uint64_t voter = UINT64_C(1) << id_of(votes[i].voters[k]);
      if (votes[i].votes[k] == 'y') yes |= voter;
      if (votes[i].votes[k] == 'n') no |= voter;
    }
    CHECK_EQUAL(dsm_quorum_vote(voters, yes, no), votes[i].result);
    CHECK_EQUAL(dsm_quorum_reached(voters, yes), votes[i].result == DSM_VOTE_WON);
  }
}

static uint64_t random_state = 88172645463325252u;

static uint64_t random_next(void) {
  random_state ^= random_state << 13;
  random_state ^= random_state >> 7;
  return random_state ^= random_state << 17;
}

/* The highest index that more than half of the voters have reached, tried one by one. */
static uint64_t naive_committed(uint64_t voters, const uint64_t *acknowledged) {
  uint64_t best = 0;
  int voter_count = __builtin_popcountll(voters);
  for (int candidate = 0; candidate < DSM_QUORUM_NODES_MAX; candidate++) {
    if (!(voters >> candidate & 1)) continue;
    int agreeing = 0;
    for (int node = 0; node < DSM_QUORUM_NODES_MAX; node++)
      agreeing += (voters >> node & 1) && acknowledged[node] >= acknowledged[candidate];
    if (2 * agreeing > voter_count && acknowledged[candidate] > best)
      best = acknowledged[candidate];
  }
  return best;
}

static void test_random_quorums_follow_the_definition(void) {
  for (int round = 0; round < 20000; round++) {
    uint64_t acknowledged[DSM_QUORUM_NODES_MAX];
    for (int node = 0; node < DSM_QUORUM_NODES_MAX; node++) acknowledged[node] = random_next() % 9;
    uint64_t mask = round % 3 == 0 ? UINT64_MAX : 0x1F;
    uint64_t voters = (random_next() & random_next() & mask) | UINT64_C(1) << round % 5;
    CHECK_EQUAL(dsm_quorum_committed(voters, acknowledged), naive_committed(voters, acknowledged));

    uint64_t yes = random_next(), no = random_next() & ~yes;
    int half = __builtin_popcountll(voters) / 2;
    bool won = __builtin_popcountll(voters & yes) > half;
    bool possible = __builtin_popcountll(voters & ~no) > half;
    CHECK_EQUAL(dsm_quorum_reached(voters, yes), won);
    CHECK_EQUAL(dsm_quorum_vote(voters, yes, no), won        ? DSM_VOTE_WON
                                                  : possible ? DSM_VOTE_PENDING
                                                             : DSM_VOTE_LOST);
    /* Two majorities always intersect. */
    if (won) CHECK(!dsm_quorum_reached(voters, ~yes));
  }
}

int main(void) {
  test_published_commits();
  test_published_votes();
  test_random_quorums_follow_the_definition();
  return check_result("quorum");
}
