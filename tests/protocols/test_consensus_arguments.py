"""Invalid arguments to Raft, Paxos and two-phase commit raise typed errors and never crash."""

from __future__ import annotations

import pytest
from two_phase import Coordinator, Options, Participant, TwoPhaseMessage

import dsm_native as dsm
from dsm_native._native.testing.paxos import Acceptor, Identity, PaxosMessage, Register, majority
from dsm_native._native.testing.paxos import Options as PaxosOptions
from dsm_native._native.testing.raft import (
    Raft,
    RaftEntry,
    RaftMembership,
    RaftMessage,
    RaftRefusedError,
    RaftSnapshot,
)

NAN = float("nan")
# For a number, each of these is wrong in every place below.
WRONG = (None, -1, 2**64, 2**70, 1.5, NAN, float("inf"), "x", b"x", [], {}, object())
NODE_NUMBERS = (-1, 64, 255, 256, 2**32, 2**70)
THREE = majority((0, 1, 2))


def raft(**options):
    return Raft(0, [0], **options)


def leader():
    """A Raft node that leads a cluster of itself."""
    node = raft()
    outputs = node.campaign(400_000)
    waiting = [*outputs.send_now, *outputs.send_after_persist]
    while waiting:
        outputs = node.step(waiting.pop(0), 400_000)
        waiting += [*outputs.send_now, *outputs.send_after_persist]
    assert node.role == "leader"
    return node


def append(**fields):
    """A follower that gets an append with these fields."""
    return Raft(0, [0, 1]).step(RaftMessage("append", 1, 0, 1, **fields), 1)


def snapshot(**fields):
    whole = RaftSnapshot(1, 1, RaftMembership(frozenset([0])), (), None)
    return raft(durable={"snapshot": whole._replace(**fields)})


def register():
    return Register(1, THREE, Identity(0, 1), PaxosOptions())


def preparing_participant():
    """A participant that was asked to prepare."""
    side = Participant(1, 1, 0)
    side.receive(TwoPhaseMessage(0, 1, "prepare", 1))
    return side


def coordinator(transaction=1, node=0, participants=(1,)):
    return Coordinator(transaction, node, participants, Options())


CORES = {
    "a seed": lambda it: raft(seed=it),
    "an election's time-out": lambda it: raft(election_timeout_us=it),
    "a round trip": lambda it: raft(round_trip_us=it),
    "a log's capacity": lambda it: raft(log_capacity=it),
    "entries of a message": lambda it: raft(entries_per_message_max=it),
    "room for messages": lambda it: raft(message_capacity=it),
    "what is durable": lambda it: raft(durable=it if it != {} and it is not None else 0),
    "a durable vote": lambda it: raft(durable={"vote": it}),
    "a durable term": lambda it: raft(durable={"vote": (it, 0)}),
    "a durable entry": lambda it: raft(durable={1: it}),
    "a durable snapshot": lambda it: raft(durable={"snapshot": it if it is not None else 0}),
    "a snapshot's index": lambda it: snapshot(index=it),
    "a payload": lambda it: RaftEntry(payload=it if it != b"x" else "x"),
    "a kind of entry": lambda it: RaftEntry(kind=it),
    "an entry to propose": lambda it: leader().propose([it], 3),
    "a time to propose at": lambda it: leader().propose([RaftEntry()], it),
    "a context": lambda it: leader().read(it, 3),
    "an index": lambda it: leader().entry(2**64 if it is None else it),
    "entries to keep": lambda it: leader().take_snapshot("state", 3, keep_entries=it),
    "a Raft message": lambda it: leader().step(it, 3),
    "a kind of Raft message": lambda it: RaftMessage(it, 0, 0, 1),
    "a term of a message": lambda it: RaftMessage("append", 1, 0, it),
    "an index of a message": lambda it: append(index=it),
    "an entry of a message": lambda it: append(entries=[it]),
    "a snapshot of a message": lambda it: append(snapshot=it if it is not None else 0),
    "a proposer's counter": lambda it: Identity(0, 1, it),
    "an acceptor's state": lambda it: Acceptor(0, it if it is not None else 0),
    "an acceptor's ballot": lambda it: Acceptor(0, (it, (0, 0, 0), b"")),
    "a kind of Paxos message": lambda it: PaxosMessage(0, 1, it, 1, (1, 0, 1)),
    "a ballot": lambda it: PaxosMessage(0, 1, "prepare", 1, it),
    "a ballot's counter": lambda it: PaxosMessage(0, 1, "prepare", 1, (it, 0, 1)),
    "a register's key": lambda it: Register(it, THREE, Identity(0, 1), PaxosOptions()),
    "a Paxos message": lambda it: register().receive(it, 0),
    "a deadline": lambda it: register().begin(0, it),
    "an identity": lambda it: Register(1, THREE, it, PaxosOptions()),
    "a value": lambda it: register().change(2 if it in (None, b"x") else it, 0),
    "a time to resend": lambda it: PaxosOptions(resend_us=it),
    "a transaction": lambda it: coordinator(it),
    "participants": lambda it: coordinator(participants=it),
    "a time to begin": lambda it: coordinator().begin(it),
    "a two-phase message": lambda it: coordinator().receive(it),
    "a vote": lambda it: preparing_participant().vote(it),
    "an outcome": lambda it: coordinator().decided(it),
    "a time-out": lambda it: Options(vote_timeout_us=it),
}  # fmt: skip

NUMBERED = {
    "a Raft node": lambda it: Raft(it, [0]),
    "a voter": lambda it: Raft(0, [0, it]),
    "a vote": lambda it: raft(durable={"vote": (1, it)}),
    "a new leader": lambda it: leader().transfer(it, 3),
    "a peer": lambda it: leader().peer(it),
    "the source of a Raft message": lambda it: RaftMessage("append", it, 0, 1),
    "the target of a Raft message": lambda it: RaftMessage("append", 1, it, 1),
    "a proposer": lambda it: Identity(it, 1),
    "an acceptor": lambda it: Acceptor(it),
    "an acceptor of a register": lambda it: majority([it]),
    "the source of a Paxos message": lambda it: PaxosMessage(it, 0, "prepare", 1, (1, 0, 1)),
    "a ballot's node": lambda it: PaxosMessage(1, 0, "prepare", 1, (1, it, 1)),
    "a coordinator": lambda it: coordinator(node=it),
    "a participant": lambda it: coordinator(participants=[it]),
    "a participant's coordinator": lambda it: Participant(1, 1, it),
    "who votes": lambda it: coordinator().receive(TwoPhaseMessage(it, 0, "vote", 1, "yes")),
}


@pytest.mark.parametrize("call", CORES.values(), ids=CORES)
def test_a_wrong_argument_of_a_consensus_core_is_refused(call):
    for wrong in WRONG:
        with pytest.raises((TypeError, dsm.UsageError)) as caught:
            call(wrong)
        assert str(caught.value), wrong


@pytest.mark.parametrize("call", NUMBERED.values(), ids=NUMBERED)
def test_a_node_beyond_the_last_one_is_refused_and_never_another_one(call):
    for wrong in NODE_NUMBERS:
        with pytest.raises(dsm.UsageError, match="0 to 63"):
            call(wrong)
    for wrong in (1.5, NAN, "x", b"x", object()):
        with pytest.raises(TypeError):
            call(wrong)


@pytest.mark.parametrize(
    "call",
    [
        lambda: raft(log_capacity=100),
        lambda: raft(heartbeat_us=150_000),
        lambda: raft(election_timeout_us=2**43),
        lambda: raft(durable={1: RaftEntry(2, 1)}),
        lambda: raft(durable={1: RaftEntry(1, 1), 3: RaftEntry(3, 1)}),
        lambda: raft(durable={1: RaftEntry(1, 2), 2: RaftEntry(2, 1)}),
        lambda: raft(durable={"vote": (1,)}),
        lambda: leader().tick(2**63),
        lambda: Options(vote_timeout_us=2**56 + 1),
        lambda: coordinator(participants=()),
        lambda: coordinator().decided("committed"),
        lambda: preparing_participant().vote("maybe"),
        lambda: preparing_participant().receive(TwoPhaseMessage(0, 1, "commit", 1)),
        lambda: register().change(b"x", 0),
        lambda: PaxosMessage(0, 1, "accept", 1, (1, 0, 1), value=b"x" * 121),
    ],
)
def test_oversized_input_of_a_consensus_core_is_a_usage_error(call):
    with pytest.raises(dsm.UsageError):
        call()


def test_uninitialized_handle_raises_and_changes_nothing():
    for call in (
        lambda: Raft.__new__(Raft).tick(0),
        lambda: Raft.__new__(Raft).term,
        lambda: Raft.__new__(Raft).step(RaftMessage("append", 1, 0, 1), 0),
        lambda: Raft.__new__(Raft).entry(1),
        lambda: raft().__init__(0, [0]),
    ):
        with pytest.raises(TypeError, match="initialize"):
            call()


def test_longest_allowed_timeouts_do_not_overflow():
    longest = 2**56
    last = 2**63 - 1
    patient = Coordinator(1, 0, [1], Options(vote_timeout_us=longest, resend_us=longest))
    patient.begin(last)
    assert patient.tick(last) == ()
    assert patient.state == "preparing"
    one = Register(1, THREE, Identity(0, 1), PaxosOptions(resend_us=longest, backoff_us=longest))
    one.begin(last - 1, last)
    one.tick(last - 1)
    assert one.busy
    assert one.outcome == "none"
    node = Raft(0, [0, 1], election_timeout_us=2**42, heartbeat_us=1)
    assert node.tick(2**42 - 1).send_now == ()
    assert node.role == "follower"


def test_the_term_of_a_refused_message_is_made_durable_with_the_next_outputs():
    entries = [RaftEntry(1, 1), RaftEntry(2, 1)]
    node = Raft(0, [0, 1, 2])
    node.step(RaftMessage("append", 1, 0, 1, commit=2, entries=entries), 1)
    forged = RaftMessage("heartbeat", 2, 0, 7, commit=9)
    with pytest.raises(dsm.UsageError, match="contradicts"):
        node.step(forged, 2)
    assert node.commit == 2
    assert ("vote", (node.term, node.vote)) in node.tick(3).persist
    assert node.tick(4).persist == ()


def test_no_term_reaches_the_end_of_its_range():
    node = Raft(0, [0, 1, 2])
    with pytest.raises(dsm.UsageError):
        node.step(RaftMessage("timeout_now", 1, 0, 2**64 - 1), 1)
    assert node.term == 0
    with pytest.raises((dsm.UsageError, RaftRefusedError)):
        raft(durable={"vote": (2**64 - 1, None)})


def test_snapshot_index_near_the_end_of_its_range_is_refused():
    node = Raft(0, [0, 1, 2])
    huge = RaftSnapshot(2**64 - 1, 1, node.membership, (), None)
    with pytest.raises(dsm.UsageError, match="malformed"):
        node.step(RaftMessage("snapshot", 1, 0, 1, snapshot=huge), 1)
    assert (node.last_index, node.valid()) == (0, True)
