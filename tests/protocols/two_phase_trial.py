"""A seeded trial of two-phase commit: a dozen transactions on four nodes, under faults.

Every transaction must be decided after the faults have ended. A participant stays prepared only for
a bounded time, whichever nodes are dead.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from random import Random
from typing import Any

from trial import Finally, Outcome, Trial, outcome_of
from two_phase import Options
from two_phase_invariants import Atomicity, NonBlocking, TransactionClient
from two_phase_node import TwoPhaseNode

from dsm_native.testing.faults import Fault, random_plan
from dsm_native.testing.network import Conditions
from dsm_native.testing.simulator import Simulation

NODES = 4
TRANSACTIONS = 12
FAULTS_US = 1_500_000
END_US = 4_000_000
TIMES = {"vote_timeout_us": 150_000, "resend_us": 30_000}
TIMEOUT_US = 50_000
# A clock 2 % slow and a tick of 10 ms late.
BOUND_US = 80_000


class TwoPhaseTrial(Trial):
    """The trial of one seed. `atomicity` holds the outcomes afterward."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.plan = random_plan(seed, range(NODES), FAULTS_US, mean_gap_us=60_000)
        self.atomicity = Atomicity()

    def run(self, plan: Sequence[Fault] | None = None, trace: list[str] | None = None) -> Outcome:
        """Faults, then calm, at the end of which all is decided."""
        stream = Random(f"votes:{self.seed}")
        votes: dict[tuple[int, int], str | None] = {}
        words: dict[int, str] = {}

        def vote(node: int, transaction: int) -> str | None:
            drawn = stream.choices(["yes", "no", None], [90, 7, 3])[0]
            return votes.setdefault((node, transaction), drawn)

        def factory(
            node: int, durable: Mapping[Hashable, Any], seed: int, now: int
        ) -> TwoPhaseNode:
            return TwoPhaseNode(
                node, durable, seed, now, options=Options(**TIMES), words=words,
                vote=lambda transaction: vote(node, transaction), timeout_us=TIMEOUT_US,
            )  # fmt: skip

        self.atomicity = Atomicity()
        decided = Finally("all decided")
        moments = [stream.randrange(FAULTS_US) for _ in range(TRANSACTIONS)]
        client = TransactionClient(self.seed, range(NODES), moments, self.atomicity)
        simulation = Simulation(
            factory,
            NODES,
            seed=self.seed,
            plan=self.plan if plan is None else plan,
            client=client,
            conditions=Conditions(drop=0.02, duplicate=0.02),
            invariants=[self.atomicity, decided, NonBlocking(BOUND_US)],
            trace=trace,
        )
        simulation.run_until(END_US)
        self._require_decided(simulation, decided)
        return outcome_of("transactions", simulation, len(client.told))

    def _require_decided(self, simulation: Simulation, decided: Finally) -> None:
        for node, protocol in simulation.protocols().items():
            for transaction, side in protocol.participants.items():
                decided.require(
                    side.state in ("committed", "aborted"),
                    f"participant {node} of transaction {transaction} is {side.state} "
                    f"{END_US - FAULTS_US} us after the last fault",
                )
            for transaction, side in protocol.coordinators.items():
                decided.require(
                    side.state == "done",
                    f"the coordinator {node} of transaction {transaction} is {side.state} "
                    f"{END_US - FAULTS_US} us after the last fault",
                )
