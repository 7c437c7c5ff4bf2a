"""Every protocol's seeded trial, by the name under which `make sim` and the tests report it."""

from __future__ import annotations

from collections.abc import Callable

import raft_trial
from detector_trial import DetectorTrial
from paxos_trial import RegisterTrial
from trial import Trial
from two_phase_trial import TwoPhaseTrial

TRIALS: dict[str, Callable[[int], Trial]] = {
    "raft": raft_trial.Trial,
    "paxos": RegisterTrial,
    "two-phase commit": TwoPhaseTrial,
    "failure detector": DetectorTrial,
}
"""`TRIALS[name](seed).run()` raises what went wrong, or gives an `Outcome`."""
