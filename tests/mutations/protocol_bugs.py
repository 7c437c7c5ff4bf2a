"""Mutations of two-phase commit, Paxos and failure detection.

Each is a change of a few words in one file of csrc/proto and must be caught by the tests that
`plant.py` runs for its face. `old` occurs exactly once in its file.
"""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "a commit is announced before it is persisted",
        "two_phase",
        "two_phase_commit.c",
        "  coordinator->state = DSM_COORDINATOR_DECIDING;\n  outputs->decide = true;\n",
        "  finish(coordinator, DSM_OUTCOME_COMMITTED, outputs);\n",
    ),
    Bug(
        "the coordinator commits with one vote missing",
        "two_phase",
        "two_phase_commit.c",
        "  if (coordinator->yes != coordinator->participants) return DSM_OK;",
        "  uint64_t missing = coordinator->participants & ~coordinator->yes;\n"
        "  if (missing & (missing - 1)) return DSM_OK;",
    ),
    Bug(
        "the coordinator ignores the persisted decision",
        "two_phase",
        "two_phase_commit.c",
        "  finish(coordinator, held, outputs);",
        "  finish(coordinator, DSM_OUTCOME_COMMITTED, outputs);",
    ),
    Bug(
        "a participant that votes after the abort is not notified",
        "two_phase",
        "two_phase_commit.c",
        "  if (coordinator->outcome == DSM_OUTCOME_ABORTED && yes)",
        "  if (false)",
    ),
    Bug(
        "a lost PREPARE is not resent",
        "two_phase",
        "two_phase_commit.c",
        "  } else if (now_us >= coordinator->resend_at_us) {",
        "  } else if (false) {",
    ),
    Bug(
        "a participant commits an unprepared transaction",
        "two_phase",
        "two_phase_commit.c",
        "    if (!prepared && !committed) return DSM_CORRUPT;\n",
        "",
    ),
    Bug(
        "a participant ignores a repeated PREPARE",
        "two_phase",
        "two_phase_commit.c",
        "  case DSM_PARTICIPANT_PREPARED:\n"
        "    answer(participant, DSM_TWO_PHASE_VOTE, DSM_VOTE_YES, outputs);\n",
        "  case DSM_PARTICIPANT_PREPARED:\n",
    ),
    Bug(
        "an acceptor accepts a ballot below its promise",
        "paxos",
        "paxos.c",
        "    if (dsm_ballot_compare(message->ballot, acceptor->promised) < 0) {",
        "    if (dsm_ballot_compare(message->ballot, acceptor->accepted) < 0) {",
    ),
    Bug(
        "a promise is not persisted",
        "paxos",
        "paxos.c",
        "  outputs->persist = order > 0;",
        "  outputs->persist = false;",
    ),
    Bug(
        "a promise is sent before it is durable",
        "paxos",
        "paxos.c",
        "(outputs->once_durable, &outputs->once_durable_count, kind,",
        "(outputs->now, &outputs->now_count, kind,",
    ),
    Bug(
        "a proposer adopts the first accepted value instead of the highest",
        "paxos",
        "paxos.c",
        "  if (dsm_ballot_compare(message->accepted, round->highest) > 0) {",
        "  if (!no_ballot(message->accepted) && no_ballot(round->highest)) {",
    ),
    Bug(
        "a proposer ignores previously accepted values",
        "paxos",
        "paxos.c",
        "    round->value = message->value;\n",
        "",
    ),
    Bug(
        "a proposer proceeds without a quorum of promises",
        "paxos",
        "paxos.c",
        "  if (count_of(round->replied) < round->config.prepare_quorum) return false;\n",
        "",
    ),
    Bug(
        "two proposers may use the same ballot",
        "paxos",
        "paxos.c",
        "  return (dsm_ballot){identity->counter, identity->node, identity->incarnation};",
        "  return (dsm_ballot){identity->counter, 0, identity->incarnation};",
    ),
    Bug(
        "the one-round path proceeds without a quorum of carried promises",
        "paxos",
        "caspaxos.c",
        "reg->stable = carried >= round->config.prepare_quorum;",
        "reg->stable = carried != 0;",
    ),
    Bug(
        "a change with an unknown outcome is applied again",
        "paxos",
        "caspaxos.c",
        "  else if (reg->repeatable)",
        "  else if (true)",
    ),
    Bug(
        "a change that was not accepted is reported as done",
        "paxos",
        "caspaxos.c",
        "  if (no_ballot(reg->first_tried) || dsm_ballot_compare(highest, reg->first_tried) < 0)\n"
        "    want_change(reg, outputs);",
        "  if (no_ballot(reg->first_tried))\n    want_change(reg, outputs);\n"
        "  else if (dsm_ballot_compare(highest, reg->first_tried) < 0)\n"
        "    finish(reg, DSM_CHANGE_DONE, outputs);",
    ),
    Bug(
        "an unresponsive peer is declared dead without being suspected",
        "detector",
        "failure_detector.c",
        "  if (before == DSM_PEER_SUSPECTED && presumed_dead)",
        "  if (presumed_dead)",
    ),
    Bug(
        "a late heartbeat revives a dead peer",
        "detector",
        "failure_detector.c",
        "  if (detector->state == DSM_PEER_DEAD) return false;\n",
        "",
    ),
    Bug(
        "an unhealthy observer does not extend its timeout",
        "detector",
        "failure_detector.c",
        "  return over ? UINT64_MAX : stretched_us;",
        "  return over ? UINT64_MAX : timeout_us;",
    ),
)
