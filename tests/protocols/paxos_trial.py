"""A seeded trial of CASPaxos registers under faults.

Afterwards every node reads the same list from every register: with all appends that were answered
and none that was refused.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from random import Random
from typing import Any

from paxos_invariants import CHANGES, LinearizableLists, PromiseKept, RegisterClient
from trial import Finally, Outcome, Trial, outcome_of

from dsm_native._native.testing.paxos import majority
from dsm_native.testing.faults import Fault, random_plan
from dsm_native.testing.network import Conditions
from dsm_native.testing.paxos_node import RegisterNode
from dsm_native.testing.protocol import CLIENT, Message
from dsm_native.testing.simulator import Simulation

FAULTS_US = 1_500_000
LOSSY = Conditions(drop=0.03, duplicate=0.03)


class RegisterTrial(Trial):
    """Three or five nodes change registers of their common lists."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.nodes = 5 if seed % 4 == 3 else 3
        self.keys = 2 + seed % 2
        self.plan = random_plan(seed, range(self.nodes), FAULTS_US, mean_gap_us=60_000)

    def run(self, plan: Sequence[Fault] | None = None, trace: list[str] | None = None) -> Outcome:
        """Faults, then calm, in which every node reads every register."""
        lists, same = LinearizableLists(), Finally("all read the same")
        stream = Random(f"moments:{self.seed}")
        moments = [stream.randrange(FAULTS_US) for _ in range(60)]

        def factory(
            node: int, durable: Mapping[Hashable, Any], seed: int, now: int
        ) -> RegisterNode:
            return RegisterNode(
                node, durable, seed, now, config=majority(range(self.nodes)),
                proposers=range(self.nodes), changes=CHANGES, timeout_us=300_000,
            )  # fmt: skip

        client = RegisterClient(self.seed, self.nodes, self.keys, moments, lists)
        simulation = Simulation(
            factory,
            self.nodes,
            seed=self.seed,
            plan=self.plan if plan is None else plan,
            client=client,
            conditions=LOSSY,
            invariants=[lists, PromiseKept(), same],
            trace=trace,
        )
        client.inject = simulation.inject
        simulation.run_until(FAULTS_US + 500_000)
        for key in range(self.keys):
            self._require_same(simulation, lists, same, key)
        done = sum(operation.outcome == "done" for operation in lists.operations.values())
        return outcome_of(f"{self.nodes} nodes", simulation, done)

    def _require_same(
        self, simulation: Simulation, lists: LinearizableLists, same: Finally, key: int
    ) -> None:
        values = set()
        for node in range(self.nodes):
            request = 2_000 + key * self.nodes + node
            lists.begin(request, "read", key, 0)
            simulation.inject(Message(CLIENT, node, "change", (request, key, "read", ())))
            simulation.run_until(simulation.now + 400_000)
            outcome = lists.operations[request].outcome
            same.require(outcome == "done", f"node {node} cannot read key {key}: {outcome!r}")
            values.add(lists.longest(key))
        same.require(len(values) == 1, f"key {key} reads as {sorted(values)}")
        for operation in lists.operations.values():
            if operation.name == "append" and operation.key == key:
                applied = operation.mark in lists.longest(key)
                same.require(
                    applied or operation.outcome != "done", f"{operation} was answered and is lost"
                )
                same.require(
                    not applied or operation.outcome != "refused",
                    f"{operation} was refused and happened",
                )
