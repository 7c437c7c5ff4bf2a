"""Interleaved rounds and their statistics.

The speed of a shared machine changes by tens of percent within seconds. Contenders therefore
alternate in many short rounds. Each round yields a ratio under equal conditions, and the median
ratio is reported. The order is reversed in every other round, so that it favors no contender. A
short round in which the process was preempted is repeated a few times.

A round has two passes over the same operations with new key objects. The first runs on CPU caches
that other contenders have filled, and is reported for information. The second is warm and is the
result.

Latencies are measured differently: the clock is read around each operation, and no sample is
dropped.
"""

import gc
import math
import resource
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

WARM_UP_ROUNDS = 2
ATTEMPTS = 5
SHORT_ROUND_NS = 10_000_000  # a longer round is hardly changed by a preemption, and seldom has none


@dataclass
class Measurement:
    """One measurement of the table, with its spread and its method."""

    value: float
    low: float
    high: float
    rounds: int
    note: str = ""


@dataclass
class Findings:
    """The measurements of one part of the run by target name, and their raw data."""

    figures: dict[str, Measurement] = field(default_factory=dict)
    raw: dict = field(default_factory=dict)
    unmeasured: dict[str, str] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)

    def merge(self, other: "Findings") -> None:
        self.figures |= other.figures
        self.raw |= other.raw
        self.unmeasured |= other.unmeasured
        self.errors += other.errors


def one_round(prepare: Callable[[], Sequence], loop: Callable, operations: int) -> Callable:
    """A contender: two passes, each with arguments made untimed; returns ns per operation of both.

    Both arguments are made before the first pass, so that making them disturbs neither.
    """
    clock = time.perf_counter_ns

    def attempt() -> tuple[list[float], bool]:
        passes = [prepare() for _ in range(2)]
        preempted = preemptions()
        taken = []
        for arguments in passes:
            started = clock()
            loop(*arguments)
            taken.append((clock() - started) / operations)
        return taken, preemptions() == preempted or min(taken) * operations > SHORT_ROUND_NS

    def run() -> tuple[float, float]:
        for _ in range(ATTEMPTS):
            (first, warm), undisturbed = attempt()
            if undisturbed:
                break
        return first, warm

    return run


def preemptions() -> int:
    """Return the number of involuntary context switches of this thread."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nivcsw


def interleave(contenders: Mapping[str, Callable], rounds: int) -> dict[str, list]:
    """Let all contenders take turns; returns ns per operation, one figure per round each.

    The warm pass is under the contender's name, the first one under `first_pass` of it.
    """
    names = list(contenders)
    taken: dict[str, list] = {label: [] for name in names for label in (name, first_pass(name))}
    was_enabled = gc.isenabled()
    gc.collect()
    gc.disable()
    try:
        for number in range(-WARM_UP_ROUNDS, rounds):
            for name in names if number % 2 == 0 else reversed(names):
                first, warm = contenders[name]()
                if number >= 0:
                    taken[first_pass(name)].append(first)
                    taken[name].append(warm)
    finally:
        if was_enabled:
            gc.enable()
    return taken


def first_pass(name: str) -> str:
    return f"{name}, first pass"


def spread(figures: Sequence[float], note: str = "") -> Measurement:
    """Median and quartiles."""
    if len(figures) == 1:
        return Measurement(figures[0], figures[0], figures[0], 1, note)
    low, middle, high = statistics.quantiles(figures, n=4, method="inclusive")
    return Measurement(middle, low, high, len(figures), note)


def ratio(above: Sequence[float], below: Sequence[float], note: str = "") -> Measurement:
    """The median of the ratios within each turn, which is not the ratio of the medians."""
    return spread([a / b for a, b in zip(above, below, strict=True)], note)


def quantile(ordered: Sequence[float], q: float) -> float:
    """The smallest figure that at least a share `q` of them does not exceed (nearest rank)."""
    return ordered[max(0, math.ceil(q * len(ordered)) - 1)]


def timed_each(call: Callable, arguments: Iterable[tuple]) -> list[int]:
    """Nanoseconds of each single call, the cost of reading the clock once included."""
    clock = time.perf_counter_ns
    taken: list[int] = []
    append = taken.append
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        for args in arguments:
            started = clock()
            call(*args)
            append(clock() - started)
    finally:
        if was_enabled:
            gc.enable()
    return taken


def percentiles(nanoseconds: Iterable[int]) -> dict[str, float]:
    """p50, p99, p99.9 and the slowest, in microseconds."""
    ordered = sorted(nanoseconds)
    named = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999}
    found = {name: quantile(ordered, q) / 1e3 for name, q in named.items()}
    return found | {"max": ordered[-1] / 1e3, "operations": len(ordered)}


def histogram(nanoseconds: Iterable[int]) -> dict[str, list[int]]:
    """All figures, each distinct one once with its count: raw data that stays small on disk."""
    counts = sorted(Counter(nanoseconds).items())
    return {"ns": [ns for ns, _ in counts], "count": [count for _, count in counts]}
