"""The interface of a seeded trial: one run of a protocol under faults, with its invariants.

The seed chooses the cluster's shape, the clients' operations and the fault plan. A failing trial
can be rerun with a smaller plan (`shrink_plan.py`). `run` raises on a violation, and otherwise
returns its event counts. `trials.py` lists all trials.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from dsm_native.testing.faults import Fault
from dsm_native.testing.invariants import Invariant
from dsm_native.testing.simulator import Counts, Simulation


@dataclass(frozen=True)
class Outcome:
    """The result of a trial that passed.

    `shape` names the kind of cluster, and `counts` are the simulator's. `answers` counts the served
    requests, and `checks` the evaluations of each invariant, by name.
    """

    shape: str
    counts: Counts
    answers: int
    checks: dict[str, int] = field(default_factory=dict)


class Trial(ABC):
    """The trial of one seed. `plan` is its list of faults."""

    seed: int
    plan: Sequence[Fault]

    @abstractmethod
    def run(self, plan: Sequence[Fault] | None = None, trace: list[str] | None = None) -> Outcome:
        """Runs with the trial's own faults, or with these. `trace` receives the run's lines."""


def outcome_of(
    shape: str,
    simulation: Simulation,
    answers: int,
    more: Iterable[tuple[str, int]] = (),
) -> Outcome:
    """Return the outcome of a finished simulation. `more` are checks outside the invariants."""
    checks = {invariant.name: invariant.checks for invariant in simulation.invariants}
    for name, count in more:
        checks[name] = checks.get(name, 0) + count
    counts = simulation.counts
    counts.checks = sum(checks.values())
    return Outcome(shape, counts, answers, checks)


class Finally(Invariant):
    """Relations that must hold once the faults are over, counted like any other."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
