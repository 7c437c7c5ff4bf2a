"""Run a protocol under faults, record a store's operations, and check their consistency.

docs/testing.md has examples of both parts of this package.

*Simulator*: `Simulation` runs a `Protocol` (any class with `step` and `tick`) on several nodes in
virtual time, from one seed, under a plan of `Fault` objects. An `Invariant` checks every step.
`shortest_failure` shrinks a failing plan and describes the failure.

*Histories*: a `Recorder` logs the operations of processes that may be killed at any time. `merge`
combines the logs into one history. A checker returns a `Verdict`, which for an incorrect history
includes the few operations that prove it. Only the included protocols use the native extension.

    with Recorder(directory, "reader-1") as recorder:
        with recorder.recording("get", "x") as outcome:
            outcome.value = region.get("x")
    print(check_linearizable(merge(directory)))
"""

# This folder imports only `_native` and `exceptions`.

import importlib
from typing import TYPE_CHECKING, Any

from dsm_native.testing.causal import check_causal
from dsm_native.testing.eventual import check_eventual, last_write_wins
from dsm_native.testing.every_kill import every_kill
from dsm_native.testing.faults import KINDS as FAULT_KINDS
from dsm_native.testing.faults import Fault, random_plan
from dsm_native.testing.history import (
    HistoryError,
    Operation,
    history,
    read_history,
    write_history,
)
from dsm_native.testing.invariants import Invariant, InvariantError
from dsm_native.testing.linearizability import check_linearizable
from dsm_native.testing.network import Conditions
from dsm_native.testing.node_script import NodeScript
from dsm_native.testing.protocol import CLIENT, NOTHING, Message, Outputs, Protocol
from dsm_native.testing.recorder import Outcome, Recorder, merge
from dsm_native.testing.scenario import rewritten
from dsm_native.testing.sequential import check_sequential
from dsm_native.testing.serializable import (
    SerialVerdict,
    TransactionRecord,
    check_strictly_serializable,
)
from dsm_native.testing.shrink_plan import shortest_failure
from dsm_native.testing.simulator import Counts, Simulation
from dsm_native.testing.verdict import UndecidedError, Verdict, Violation

if TYPE_CHECKING:
    from dsm_native._native.testing.detector import MembershipNode as MembershipNode

__all__ = [
    "CLIENT",
    "FAULT_KINDS",
    "NOTHING",
    "Conditions",
    "Counts",
    "Fault",
    "HistoryError",
    "Invariant",
    "InvariantError",
    "Message",
    "NodeScript",
    "Operation",
    "Outcome",
    "Outputs",
    "Protocol",
    "Recorder",
    "SerialVerdict",
    "Simulation",
    "TransactionRecord",
    "UndecidedError",
    "Verdict",
    "Violation",
    "check_causal",
    "check_eventual",
    "check_linearizable",
    "check_sequential",
    "check_strictly_serializable",
    "every_kill",
    "history",
    "last_write_wins",
    "merge",
    "random_plan",
    "read_history",
    "rewritten",
    "shortest_failure",
    "write_history",
]


def _load_name(name: str) -> Any:
    if name == "MembershipNode":  # the checkers work without this binding
        return importlib.import_module("dsm_native._native.testing.detector").MembershipNode
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


if not TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = _load_name
