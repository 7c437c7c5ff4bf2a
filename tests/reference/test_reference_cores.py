"""The Raft core of `dsm_native.testing` behaves as it did in release 7b70fde.

The expected output in `scenarios/` is that release's. Do not regenerate it.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from raft_commands import RaftScript

from dsm_native.testing import (
    CLIENT,
    NOTHING,
    Message,
    Simulation,
    random_plan,
    rewritten,
)
from dsm_native.testing.raft_node import RaftNode

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))
SCRIPTS = {"raft": RaftScript}


class Inbox:
    """A client that only collects the bodies of its replies."""

    def __init__(self):
        self.bodies = []

    def step(self, message, now):
        self.bodies.append(message.body)
        return NOTHING

    def tick(self, now):
        return NOTHING


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_a_scenario_prints_what_the_release_printed(path):
    (script,) = [script for prefix, script in SCRIPTS.items() if path.stem.startswith(prefix)]
    assert rewritten(path.read_text(), script().execute) == path.read_text()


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
