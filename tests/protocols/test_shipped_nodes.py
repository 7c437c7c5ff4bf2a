"""The nodes in `dsm_native.testing` run under faults with the arguments of release 7b70fde."""

from __future__ import annotations

from functools import partial

import pytest
from logged_commit_trial import TwoPhaseTrial
from membership_trial import MembershipTrial
from replica_trial import ReplicaTrial

from dsm_native._native.paxos import majority
from dsm_native.testing import CLIENT, NOTHING, Message, Simulation
from dsm_native.testing.paxos_node import RegisterNode
from dsm_native.testing.raft_node import RaftNode


class Inbox:
    """A client that only collects the bodies of its answers."""

    def __init__(self):
        self.bodies = []

    def step(self, message, now):
        self.bodies.append(message.body)
        return NOTHING

    def tick(self, now):
        return NOTHING


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    "trial",
    [TwoPhaseTrial, partial(TwoPhaseTrial, non_blocking=True), MembershipTrial, ReplicaTrial],
)
def test_seeded_trials(trial, seed):
    trial(seed).run()


def test_a_register_takes_a_config():
    inbox, changes = Inbox(), {"set": lambda held, value: value}
    factory = partial(RegisterNode, config=majority(range(3)), proposers=range(3), changes=changes)
    simulation = Simulation(factory, 3, seed=1, client=inbox)
    simulation.inject(Message(CLIENT, 0, "change", (1, 7, "set", (b"x",))), 0)
    simulation.run_until(500_000)
    assert inbox.bodies == [(1, 7, b"x")]


def test_a_raft_session_applies_a_repeated_put_once():
    inbox = Inbox()
    factory = partial(RaftNode, voters=(0, 1, 2), lease_reads=True)
    simulation = Simulation(factory, 3, seed=1, client=inbox)
    simulation.run_until(1_000_000)
    leader = simulation.protocols()[0].raft.leader

    def ask(kind, *arguments):
        number = len(inbox.bodies) + 1
        simulation.inject(Message(CLIENT, leader, kind, (number, *arguments)), 0)
        simulation.run_until(1_000_000 + number * 200_000)
        assert inbox.bodies[-1][:2] == (number, "ok")
        return inbox.bodies[-1][2:]

    _, session = ask("open")
    ask("put", b"a key", b"first value", session, 1)
    ask("put", b"a key", b"x = 2", session, 2)
    ask("put", b"a key", b"first value", session, 1)
    assert ask("get", b"a key")[0] == b"x = 2"
