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
    for kind, fields in messages:
        member, term, index = fields["from_seat"], fields["term"], fields["index"]
        if kind in ("append", "heartbeat", "snapshot"):
            facts.one("election safety", term, is_=member)
            commits[term] = max(commits[term], fields["commit"])
        if kind == "vote" or (kind == "vote_reply" and not fields["no"]):
            facts.one("one vote", member, term, is_=member if kind == "vote" else fields["to_seat"])
        if kind in ("vote", "vote_reply", "append_reply"):  # sent once the term is saved
            assert term >= terms[member], f"terms of member {member}: {terms[member]}, then {term}"
            terms[member] = term
        if kind == "append":
            for at, its in ((index, fields["log_term"]), (index + 1, fields["entry_term"])):
                if its:
                    facts.one("leader append-only", term, at, is_=its)
                    logs[at][term] = its
            if fields["entry_term"]:
                entry = fields["entry"], fields["log_term"]
                facts.one("log matching", index + 1, fields["entry_term"], is_=entry)
    for index, held in logs.items():
        for term, its in held.items():
            if any(commits[earlier] >= index for earlier in commits if earlier <= term):
                facts.one("leader completeness", index, is_=its)


def paxos(messages):
    facts, promised, accepted = Facts(), Counter(), Counter()
    for kind, fields in messages:
        member, ballot = fields["from_seat"], fields["ballot"]
        if kind == "accept":
            facts.one("one value", ballot, is_=fields["value"])
        elif kind == "chosen":
            facts.one("agreement", fields["step"], is_=fields["value"])
        elif kind == "promise" or (kind == "accepted" and ballot != accepted[member]):
            has = fields["accepted"] if kind == "promise" else ballot
            assert ballot >= promised[member], f"promise kept: {promised[member]}, then {fields}"
            assert has >= accepted[member], f"promise kept: took {accepted[member]}, then {fields}"
            promised[member], accepted[member] = ballot, has


def two_phase_commit(messages):
    facts = Facts()
    for kind, fields in messages:
        if kind in ("commit", "abort"):
            facts.one("atomicity", fields["transaction"], is_=kind)
        if kind == "commit":
            facts.one("agreement", fields["step"], is_=fields["transaction"])


INVARIANTS = {check.__name__: check for check in (raft, paxos, two_phase_commit)}


def check_trace(protocol, messages):
    """Of `ConsensusRegion.trace`; AssertionError."""
    epochs = defaultdict(list)
    for message in sorted(messages, key=lambda message: message.sent):
        epochs[message.fields["epoch"]].append((message.text.split()[0], Counter(message.fields)))
    for epoch in epochs.values():
        INVARIANTS[protocol](epoch)
