"""The nodes in `dsm_native.testing` run under faults with the arguments of release 7b70fde."""

from __future__ import annotations

from functools import partial

import pytest
from logged_commit_trial import TwoPhaseTrial
from membership_trial import MembershipTrial
from replica_trial import ReplicaTrial

from dsm_native._native.paxos import majority
from dsm_native.testing import CLIENT, NOTHING, Conditions, Message, Simulation, random_plan
from dsm_native.testing.paxos_node import PaxosNode, RegisterNode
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


@pytest.mark.parametrize("seed", range(10))
def test_competing_proposers_choose_one_value(seed):
    inbox, plan = Inbox(), random_plan(seed, range(5), 500_000, mean_gap_us=60_000)
    factory, lossy = partial(PaxosNode, nodes=range(5)), Conditions(drop=0.03, duplicate=0.03)
    simulation = Simulation(factory, 5, seed=seed, plan=plan, client=inbox, conditions=lossy)
    for turn in range(40):
        simulation.inject(Message(CLIENT, turn % 5, "propose", (7, b"%d" % turn)), turn * 25_000)
    simulation.run_until(4_000_000)
    ((_, value),) = set(inbox.bodies)
    assert [node.proposers[7].chosen for node in simulation.protocols().values()] == [value] * 5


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
