"""Paxos, one part at a time; the acceptor against a naive twin."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsm_native._native.testing.paxos import (
    Acceptor,
    Ballot,
    Identity,
    Options,
    PaxosMessage,
    Register,
    majority,
)
from dsm_native.testing.paxos_node import RegisterNode

NONE = Ballot(0, 0, 0)
THREE = majority(range(3))
BALLOTS = st.builds(Ballot, st.integers(1, 4), st.integers(5, 6), st.integers(1, 2))


class TwinAcceptor:
    """ "Paxos Made Simple", section 2.2: P1a and P2 in tuples."""

    def __init__(self):
        self.promised, self.accepted, self.value = NONE, NONE, None

    def prepare(self, ballot):
        if ballot < self.promised:
            return ("refuse", self.promised)
        self.promised = ballot
        return ("promise", self.accepted, self.value)

    def accept(self, ballot, value, following):
        if ballot != self.accepted:
            if ballot < self.promised:
                return ("refuse", self.promised)
            self.accepted, self.value = ballot, value
            self.promised = following
        return ("accepted", following if self.promised == following else NONE)


@given(st.lists(st.tuples(st.sampled_from(["prepare", "accept"]), BALLOTS)))
def test_an_acceptor_like_its_naive_twin(inputs):
    acceptor, twin, durable = Acceptor(0), TwinAcceptor(), None
    for kind, ballot in inputs:
        following = NONE if kind == "prepare" else ballot._replace(counter=ballot.counter + 1)
        value = None if kind == "prepare" else repr(ballot).encode()
        message = PaxosMessage(ballot.node, 0, kind, 1, ballot, value=value, following=following)
        before = acceptor.durable
        sent_now, sent_later = acceptor.receive(message)
        expected = (
            twin.prepare(ballot) if kind == "prepare" else twin.accept(ballot, value, following)
        )
        (answer,) = sent_now + sent_later
        assert answer.kind == expected[0]
        assert answer.ballot == ballot
        assert answer.target == ballot.node
        if answer.kind == "refuse":
            assert answer.accepted == expected[1]
            assert sent_now
        else:
            # Every reply that makes a promise waits for the disk.
            assert sent_later
        if answer.kind == "promise":
            assert (answer.accepted, answer.value) == expected[1:]
        if answer.kind == "accepted":
            assert answer.next == expected[1]
        assert acceptor.persist == (acceptor.durable != before)
        durable = acceptor.durable
        state = (twin.promised, twin.accepted, twin.value)
        assert durable == (None if state == (NONE, NONE, None) else state)
        acceptor = Acceptor(0, durable)  # a restart from durable state changes nothing


class Rig:
    """Three acceptors and one register, by hand: `answer` carries messages over at once."""

    def __init__(self):
        self.acceptors = [Acceptor(number) for number in range(3)]
        self.identity = Identity(5, 1)
        self.register = Register(7, THREE, self.identity, Options())
        self.kinds = []

    def answer(self, sent, up=(0, 1, 2)):
        queue = list(sent[0] + sent[1])
        while queue:
            message = queue.pop(0)
            if message.target < 3:
                self.kinds.append(message.kind)
                if message.target in up:
                    now, later = self.acceptors[message.target].receive(message)
                    queue += now + later
            else:
                now, later = self.register.receive(message, 0)
                queue += now + later
                if self.register.outcome != "none":
                    self.outcome = self.register.outcome

    def change(self, function, up=(0, 1, 2)):
        self.outcome = None
        self.kinds = []
        self.answer(self.register.begin(0, 1_000_000), up)
        self.answer(self.register.change(function(self.register.value), 0), up)
        return self.outcome, self.register.value


def add_one(value):
    return str(int(value or b"0") + 1).encode()


def test_a_stable_proposer_needs_one_round():
    """CASPaxos section 2.2.1."""
    rig = Rig()
    assert rig.change(add_one) == ("done", b"1")
    assert rig.kinds == ["prepare"] * 3 + ["accept"] * 3
    for expected in (b"2", b"3"):
        assert rig.register.stable
        assert rig.change(add_one) == ("done", expected)
        assert rig.kinds == ["accept"] * 3


def test_one_round_needs_a_promise_from_a_whole_quorum():
    rig = Rig()
    rig.answer(rig.register.begin(0, 1_000_000))
    accepts, _ = rig.register.change(b"x", 0)
    ballot, following = accepts[0].ballot, accepts[0].next
    # Acceptor 1 accepted the value, but has since promised a higher ballot to another proposer.
    rig.register.receive(PaxosMessage(0, 5, "accepted", 7, ballot, following=following), 0)
    rig.register.receive(PaxosMessage(1, 5, "accepted", 7, ballot), 0)
    assert rig.register.outcome == "done"
    assert not rig.register.stable


def test_a_rival_ends_the_one_round_path_and_no_change_is_lost():
    rig, rival = Rig(), Rig()
    rival.identity = Identity(5, 2)
    rival.register = Register(7, THREE, rival.identity, Options())
    rival.acceptors = rig.acceptors
    assert rig.change(add_one) == ("done", b"1")
    # The rival is refused, learns the counter from the refusal, and retries after its backoff.
    assert rival.register.begin(0, 10_000_000)
    for attempt in range(3):
        rival.answer(rival.register.tick((attempt + 1) * 1_000_000))
        if rival.register.change_wanted or rival.register.value:
            break
    rival.answer(rival.register.change(add_one(rival.register.value), 0))
    assert rival.outcome == "done"
    assert rival.register.value == b"2"
    # The first proposer's retained promise is now void, so all refuse its ACCEPT.
    rig.answer(rig.register.begin(0, 10_000_000))
    rig.answer(rig.register.change(add_one(rig.register.value), 0))
    assert rig.register.busy
    rig.outcome = None
    rig.answer(rig.register.tick(1_000_000))
    # It finds a foreign ballot above its own, so it reports an unknown outcome.
    assert rig.outcome == "unknown"
    assert [acceptor.durable[2] for acceptor in rig.acceptors] == [b"2"] * 3


def test_a_value_that_a_minority_took_is_found_by_every_other_majority():
    rig, rival = Rig(), Rig()
    rival.identity = Identity(6, 1, counter=1)
    rival.register = Register(7, THREE, rival.identity, Options())
    rival.acceptors = rig.acceptors
    rig.answer(rig.register.begin(0, 1_000_000))
    rig.answer(rig.register.change(b"x", 0), up=(2,))
    rival.kinds = []
    rival.answer(rival.register.begin(0, 1_000_000), up=(0, 1))
    assert rival.register.value is None  # these two never received it
    rival.register = Register(7, THREE, rival.identity, Options())
    rival.answer(rival.register.begin(0, 1_000_000), up=(1, 2))
    assert rival.register.value == b"x"


def test_minority_decides_nothing_and_the_deadline_reports_the_known_outcome():
    rig = Rig()
    rig.answer(rig.register.begin(0, 100), up=(0,))
    assert rig.register.busy
    rig.register.tick(100)
    assert rig.register.outcome == "refused"
    rig.answer(rig.register.begin(0, 100))
    rig.answer(rig.register.change(b"x", 0), up=(0,))
    rig.register.tick(100)
    assert rig.register.outcome == "unknown"


def test_a_restarted_node_never_uses_a_ballot_twice():
    class Ask:
        kind, body = "change", (1, 1, "read", ())

    ballots, durable = set(), {}
    for _ in range(3):
        node = RegisterNode(0, durable, 1, 0, config=THREE, proposers=range(3), changes={})
        outputs = node.step(Ask(), 0)
        durable |= dict(outputs.persist)
        assert durable["identity"]
        assert not outputs.send_now
        ballots |= {message.ballot for message in outputs.send_after_persist}
    assert len(ballots) == 3


def test_values_and_nodes_outside_their_range_are_refused():
    with pytest.raises(ValueError, match="at most 120 bytes, not 121"):
        PaxosMessage(0, 1, "accept", 1, (1, 0, 1), value=b"x" * 121)
    with pytest.raises(ValueError, match="a node must be from 0 to 63, not 64"):
        PaxosMessage(0, 64, "accept", 1, (1, 0, 1))
    assert PaxosMessage(0, 1, "accept", 1, (1, 0, 1), value=b"x" * 120).value == b"x" * 120
    assert PaxosMessage(0, 1, "accept", 1, (1, 0, 1), value=b"").value == b""
