"""Checks the simulator's protocol invariants against the traced messages of real members.

A trace may miss messages, so only a pair of observed messages can violate a rule. The Raft rules
are from figure 3 of its paper. State machine safety follows from log matching and leader
completeness.
"""

from __future__ import annotations

from collections import Counter, defaultdict


class Facts(dict):
    def one(self, rule, *about, is_):
        """Assert that all members give the same answer."""
        known = self.setdefault((rule, *about), is_)
        assert known == is_, f"{rule} {about}: {known}, and {is_}"


def raft(messages):
    facts, terms, commits = Facts(), Counter(), Counter()
    logs = defaultdict(dict)  # index -> a leader's term -> the term of its entry there
    for kind, said in messages:
        seat, term, index = said["from_seat"], said["term"], said["index"]
        if kind in ("append", "heartbeat", "snapshot"):
            facts.one("election safety", term, is_=seat)
            commits[term] = max(commits[term], said["commit"])
        if kind == "vote" or (kind == "vote_reply" and not said["no"]):
            facts.one("one vote", seat, term, is_=seat if kind == "vote" else said["to_seat"])
        if kind in ("vote", "vote_reply", "append_reply"):  # sent once the term is saved
            assert term >= terms[seat], f"terms of seat {seat}: {terms[seat]}, then {term}"
            terms[seat] = term
        if kind == "append":
            for at, its in ((index, said["log_term"]), (index + 1, said["entry_term"])):
                if its:
                    facts.one("leader append-only", term, at, is_=its)
                    logs[at][term] = its
            if said["entry_term"]:
                entry = said["entry"], said["log_term"]
                facts.one("log matching", index + 1, said["entry_term"], is_=entry)
    for index, held in logs.items():
        for term, its in held.items():
            if any(commits[earlier] >= index for earlier in commits if earlier <= term):
                facts.one("leader completeness", index, is_=its)


def paxos(messages):
    facts, promised, accepted = Facts(), Counter(), Counter()
    for kind, said in messages:
        seat, ballot = said["from_seat"], said["ballot"]
        if kind == "accept":
            facts.one("one value", ballot, is_=said["value"])
        elif kind == "chosen":
            facts.one("agreement", said["step"], is_=said["value"])
        elif kind == "promise" or (kind == "accepted" and ballot != accepted[seat]):
            has = said["accepted"] if kind == "promise" else ballot
            assert ballot >= promised[seat], f"promise kept: {promised[seat]}, then {said}"
            assert has >= accepted[seat], f"promise kept: took {accepted[seat]}, then {said}"
            promised[seat], accepted[seat] = ballot, has


def two_phase_commit(messages):
    facts = Facts()
    for kind, said in messages:
        if kind in ("commit", "abort"):
            facts.one("atomicity", said["transaction"], is_=kind)
        if kind == "commit":
            facts.one("agreement", said["step"], is_=said["transaction"])


INVARIANTS = {check.__name__: check for check in (raft, paxos, two_phase_commit)}


def check_trace(protocol, messages):
    """Of `ConsensusRegion.trace`; AssertionError."""
    epochs = defaultdict(list)
    for message in sorted(messages, key=lambda message: message.sent):
        epochs[message.fields["epoch"]].append((message.text.split()[0], Counter(message.fields)))
    for said in epochs.values():
        INVARIANTS[protocol](said)
