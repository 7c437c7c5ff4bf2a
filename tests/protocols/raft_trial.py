"""One seeded trial of Raft with clients, faults and invariants.

The seed also chooses the cluster's shape. A few hundred seeds therefore cover small and large
clusters, membership changes, leadership transfers, leases, slow disks and Raft without its
extensions.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from raft_client import RaftClient
from raft_invariants import raft_invariants
from trial import Finally, Outcome, outcome_of
from trial import Trial as SeededTrial

from dsm_native.testing.faults import Fault, random_plan
from dsm_native.testing.history import Operation as History
from dsm_native.testing.linearizability import check_linearizable
from dsm_native.testing.raft_node import RaftNode
from dsm_native.testing.simulator import Simulation

FAULTS_US = 1_500_000
CALM_US = 600_000
KINDS_DRAWN = (
    "crash",
    "crash_writing",
    "crash_writing",
    "partition",
    "partition",
    "one_way",
    "skew",
    "storm",
    "slow_disk",
)
# Short beside the faults' lengths, so that every fault can outlast an election.
PACE = {"election_timeout_us": 40_000, "heartbeat_us": 10_000}
TICK_US = 3_000


@dataclass(frozen=True)
class Shape:
    """The configuration of a cluster. `settings` are passed to `Raft`."""

    name: str
    nodes: int = 3
    voters: int = 3
    operate_every_us: int = 0
    transfers: float = 0.3
    disk_delay_us: int = 0
    snapshot_every: int = 20
    fault_gap_us: int = 60_000
    fault_us_max: int = 250_000
    kinds: tuple[str, ...] = KINDS_DRAWN
    sessions: int = 5
    settings: Mapping[str, Any] = field(default_factory=dict)


SHAPES = (
    Shape("three nodes"),
    Shape("handing over", operate_every_us=8_000, transfers=1),
    Shape(
        "handing over with slow disks",
        nodes=5,
        voters=5,
        operate_every_us=15_000,
        transfers=1,
        disk_delay_us=1_000,
    ),
    Shape(
        "learners and staggered campaigns",
        nodes=5,
        settings={"learners": (3, 4), "round_trip_us": 4_000},
    ),
    Shape(
        "leases", operate_every_us=20_000, settings={"lease_reads": True, "clock_drift_ppm": 50_000}
    ),
    Shape("changing membership", nodes=5, voters=2, operate_every_us=25_000, disk_delay_us=1_000),
    Shape("bare", nodes=5, voters=5, settings={"pre_vote": False, "check_quorum": False}),
    Shape(
        "small windows",
        disk_delay_us=1_500,
        snapshot_every=8,
        settings={"log_capacity": 64, "inflight_max": 2, "entries_per_message_max": 2},
    ),
    # Timeouts of a few message delays and short crashes cause constant elections. Nodes then
    # restart within the term in which they voted.
    Shape(
        "restless",
        fault_gap_us=4_000,
        fault_us_max=8_000,
        kinds=("crash_writing", "crash_writing", "crash_writing", "one_way", "storm"),
        sessions=1,
        settings={
            "pre_vote": False,
            "check_quorum": False,
            "election_timeout_us": 6_000,
            "heartbeat_us": 3_000,
        },
    ),
)


class Trial(SeededTrial):
    """The trial of one seed. `run` raises on a violation, and accepts a shrunken plan."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.shape = SHAPES[seed % len(SHAPES)]
        self.client: RaftClient | None = None
        """The client of the latest run, with the history of what its sessions saw."""
        self.plan = random_plan(
            seed,
            range(self.shape.nodes),
            FAULTS_US,
            kinds=self.shape.kinds,
            mean_gap_us=self.shape.fault_gap_us,
            length_us_max=self.shape.fault_us_max,
        )

    def run(self, plan: Sequence[Fault] | None = None, trace: list[str] | None = None) -> Outcome:
        """Faults, then calm; clients must be served again before the calm is over."""
        shape = self.shape
        client = self.client = RaftClient(
            self.seed,
            range(shape.nodes),
            sessions=shape.sessions,
            timeout_us=60_000,
            pause_us=6_000,
            operate_every_us=shape.operate_every_us,
            transfers=shape.transfers,
        )
        simulation = Simulation(
            self._node,
            shape.nodes,
            seed=self.seed,
            plan=self.plan if plan is None else plan,
            client=client,
            invariants=raft_invariants(),
            tick_us=TICK_US,
            disk_delay_us=shape.disk_delay_us,
            trace=trace,
        )
        simulation.run_until(FAULTS_US)
        before = client.answers
        client.operate_every_us = 0
        simulation.run_until(FAULTS_US + CALM_US * 2 // 3)
        reached = max(node.raft.commit for node in simulation.protocols().values())
        simulation.run_until(FAULTS_US + CALM_US)
        convergence, progress = Finally("convergence"), Finally("progress")
        self._require_convergence(simulation, reached, convergence)
        progress.require(
            client.answers > before,
            f"of seed {self.seed} no request was answered in the {CALM_US} us after the last"
            f" fault, {before} were before",
        )
        judged = Finally("linearizable")
        # An unanswered operation may still happen, so each one is a separate session.
        verdict = check_linearizable(
            History(number, done.kind, done.key, done.value, done.invoked, done.returned)
            for number, done in enumerate(client.history)
            if done.kind == "put" or done.returned is not None
        )
        judged.require(bool(verdict), str(verdict))
        more = [("sessions", client.checks)]
        more += [(calm.name, calm.checks) for calm in (convergence, progress, judged)]
        return outcome_of(shape.name, simulation, client.answers, more)

    def _require_convergence(
        self, simulation: Simulation, reached: int, convergence: Finally
    ) -> None:
        """Require that all members have caught up with the entries committed a while ago."""
        cores = {node: protocol.raft for node, protocol in simulation.protocols().items()}
        newest = max(cores.values(), key=lambda core: (core.role == "leader", core.term))
        voters, outgoing, learners, learners_next, _ = newest.membership
        for node in sorted(voters | outgoing | learners | learners_next):
            convergence.require(
                cores[node].commit >= reached,
                f"node {node} is at commit {cores[node].commit}, {reached} was committed"
                f" {CALM_US // 3} us ago",
            )

    def _node(self, node: int, durable: Mapping[Hashable, Any], seed: int, now: int) -> RaftNode:
        shape = self.shape
        return RaftNode(
            node,
            durable,
            seed,
            now,
            voters=tuple(range(shape.voters)),
            snapshot_every=shape.snapshot_every,
            **(PACE | dict(shape.settings)),
        )
