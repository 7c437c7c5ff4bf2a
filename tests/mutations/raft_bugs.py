"""Mutations of the Raft core, each a change of a few words in one file of csrc/proto.

Each must be caught by the tests that `plant.py` runs. `old` occurs exactly once in its file.
"""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "the vote is not persisted",
        "raft",
        "raft.c",
        ".persist_vote = raft->vote_changed,",
        ".persist_vote = false,",
    ),
    Bug(
        "a term adopted with a vote is not persisted",
        "raft",
        "raft.c",
        "  raft->vote_changed = true;\n",
        "  raft->vote_changed = vote == DSM_RAFT_NONE;\n",
    ),
    Bug(
        "a node votes twice in one term",
        "raft",
        "raft_follower.c",
        "(raft->vote == DSM_RAFT_NONE && raft->leader == DSM_RAFT_NONE)",
        "(raft->leader == DSM_RAFT_NONE)",
    ),
    Bug(
        "a node votes for a candidate with an outdated log",
        "raft",
        "raft_follower.c",
        ".reject = !free || !up_to_date(raft, m),",
        ".reject = !free,",
    ),
    Bug(
        "log comparison ignores the term",
        "raft",
        "raft_follower.c",
        "return m->log_term > own || (m->log_term == own && m->index >= raft->log.last);",
        "return own > 0 ? m->index >= raft->log.last : m->index >= raft->log.last;",
    ),
    Bug(
        "half of the voters count as a majority",
        "raft",
        "quorum.c",
        "return count_of(voters) / 2 + 1;",
        "return (count_of(voters) + 1) / 2;",
    ),
    Bug(
        "the commit index is one too high",
        "raft",
        "raft_leader.c",
        "  dsm__raft_commit_to(raft, index);",
        "  dsm__raft_commit_to(raft, index < raft->log.last ? index + 1 : index);",
    ),
    Bug(
        "an entry of an older term is committed by counting replicas",
        "raft",
        "raft_leader.c",
        "dsm__raft_log_term(&raft->log, *index, &term) && term == raft->term;",
        "dsm__raft_log_term(&raft->log, *index, &term);",
    ),
    Bug(
        "the consistency check does not compare terms",
        "raft",
        "raft_follower.c",
        "!dsm__raft_log_term(&raft->log, m->index, &term) || term != m->log_term)",
        "!dsm__raft_log_term(&raft->log, m->index, &term))",
    ),
    Bug(
        "a follower commits beyond the entries in the leader's message",
        "raft",
        "raft_follower.c",
        "dsm__raft_commit_to(raft, m->commit < last ? m->commit : last);",
        "last = raft->log.last, dsm__raft_commit_to(raft, m->commit < last ? m->commit : last);",
    ),
    Bug(
        "entries are acknowledged before they are durable",
        "raft",
        "raft_follower.c",
        "  dsm__raft_send_durable(raft, &(dsm_raft_message){.kind = DSM_RAFT_APPEND_REPLY,\n"
        "                                                   .target = m->source,\n"
        "                                                   .term = raft->term,\n"
        "                                                   .index = index});",
        "  dsm__raft_send(raft, &(dsm_raft_message){.kind = DSM_RAFT_APPEND_REPLY,\n"
        "                                                   .target = m->source,\n"
        "                                                   .term = raft->term,\n"
        "                                                   .index = index});",
    ),
    Bug(
        "a leader counts its own entry before it is durable",
        "raft",
        "raft_leader.c",
        "  raft->self_acknowledge = raft->log.last;\n",
        "  raft->progress[raft->config.node].match = raft->log.last;\n"
        "  raft->progress[raft->config.node].next = raft->log.last + 1;\n"
        "  raft->self_acknowledge = raft->log.last;\n",
    ),
    Bug(
        "a conflicting entry stays in the durable log",
        "raft",
        "raft_follower.c",
        "    raft->persist_first = *last + 1;\n",
        "    raft->persist_first = log->last + 2;\n",
    ),
    Bug(
        "a read is served without confirmation by a majority",
        "raft",
        "raft_read.c",
        "  if (owns && (alone || (raft->now < lease && source == raft->config.node))) {",
        "  if (owns) {",
    ),
    Bug(
        "a new leader serves reads before it has committed an entry",
        "raft",
        "raft_read.c",
        "  bool owns = dsm__raft_leader_owns_commit(raft);\n",
        "  bool owns = raft->commit > 0;\n",
    ),
    Bug(
        "an earlier heartbeat round confirms a read",
        "raft",
        "raft_read.c",
        "  read->round = raft->round;\n",
        "  read->round = raft->round - 1;\n",
    ),
    Bug(
        "a snapshot discards the log entries that follow it",
        "raft",
        "raft_snapshot.c",
        "&& term == snapshot->term) {",
        "&& term != snapshot->term) {",
    ),
    Bug(
        "replication stays paused after all in-flight messages are lost",
        "raft",
        "raft_leader.c",
        "  } else {\n    p->paused = false;\n  }",
        "  }",
    ),
    Bug(
        "a lost snapshot is never resent",
        "raft",
        "raft_leader.c",
        "if (raft->now - p->snapshot_sent_at >= dsm__raft_timeout(raft))",
        "if (raft->now < p->snapshot_sent_at)",
    ),
    Bug(
        "a rejected probe sets the wrong next index",
        "raft",
        "raft_progress.c",
        "uint64_t next = hint + 1 < probed ? hint + 1 : probed;",
        "uint64_t next = hint + 1 > probed ? hint + 1 : probed + 1;",
    ),
    Bug(
        "a follower grants votes while its leader is active",
        "raft",
        "raft.c",
        "  return vote && !m->force && m->term >= raft->term && dsm__raft_promised(raft);",
        "  return false && vote && dsm__raft_promised(raft);",
    ),
    Bug(
        "campaigns on slow links are not staggered",
        "raft",
        "raft.c",
        "stagger_us = raft->config.node * round_trip_us;",
        "stagger_us = 0;",
    ),
    Bug(
        "a lease grows with the round trip",
        "raft",
        "raft_read.c",
        "+ config->election_timeout_us - drift;",
        "+ dsm__raft_timeout(raft) - drift;",
    ),
    Bug(
        "leadership is transferred to a follower that lags",
        "raft",
        "raft_leader.c",
        " || raft->progress[node].match != raft->log.last) return;",
        ") return;",
    ),
)
