"""The nodes in `dsm_native.testing` run under faults with the arguments of release 7b70fde."""

from __future__ import annotations

from functools import partial

import pytest
from logged_commit_trial import TwoPhaseTrial
from membership_trial import MembershipTrial
from replica_trial import ReplicaTrial

from dsm_native._native.testing.paxos import majority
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


@pytest.mark.parametrize("seed", range(8))
def test_replacing_voters_under_faults_loses_no_acknowledged_put(seed):
    inbox, plan = Inbox(), random_plan(seed, range(5), 1_000_000, mean_gap_us=80_000)
    factory = partial(
        RaftNode,
        voters=(0, 1, 2),
        snapshot_every=10,
        election_timeout_us=40_000,
        heartbeat_us=10_000,
        lease_reads=True,
        clock_drift_ppm=50_000,
    )
    simulation = Simulation(factory, 5, seed=seed, plan=plan, client=inbox)
    steps = (("add_voter", 3), ("add_voter", 4), ("remove", 0), ("remove", 1))
    for turn in range(1, 80):
        for node in range(5):
            put = (turn, b"%d" % turn, b"value", 0, 0)
            simulation.inject(Message(CLIENT, node, "put", put), turn * 20_000)
            if turn >= 20 and turn % 10 == 0:
                change = (0, "auto", steps)
                simulation.inject(Message(CLIENT, node, "change", change), turn * 20_000)
    simulation.run_until(2_500_000)
    acknowledged = {b"%d" % turn for turn, outcome, *_ in inbox.bodies if turn and outcome == "ok"}
    assert len(acknowledged) >= 20
    for node in (2, 3, 4):
        member = simulation.protocols()[node]
        assert member.raft.valid()
        assert member.raft.membership[:2] == ({2, 3, 4}, set())
        assert acknowledged <= member.values.keys()


def test_round_trip_setting_elects_a_leader_in_the_first_term_on_slow_links():
    """Without it, every campaign times out before its votes arrive."""
    slow = Conditions(delay_us_min=190_000, delay_us_max=200_000)

    def elect(seed, **settings):
        factory = partial(RaftNode, voters=(0, 1, 2), **settings)
        simulation = Simulation(factory, 3, seed=seed, conditions=slow, tick_us=10_000)
        simulation.run_until(3_000_000)
        return {(node.raft.term, node.raft.leader) for node in simulation.protocols().values()}

    for seed in range(5):
        assert elect(seed, round_trip_us=400_000) == {(1, 0)}
        assert elect(seed) != {(1, 0)}
