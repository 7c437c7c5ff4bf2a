"""Times every public call alone and beside unrelated activity, and marks the cliffs.

    python -m benches.tools.cliffs [--beside CONDITION] [--quick] [part of a statement ...]

The conditions are a million keys in another region, a thread that computes in Python, 100 attached
processes, and 1,000 idle waiters. Plain Python is timed under each condition too. A cell shows by
what factor a call is slower than that baseline explains. A factor above 3 is a cliff. It is
measured again before it is marked, and it makes the exit status 1.
"""

import argparse
import sys
import time
from typing import NamedTuple

from benches.calls.conditions import CONDITIONS
from benches.calls.rows import ECHO, ROWS, Row
from benches.calls.subjects import Subjects
from benches.calls.timing import compile_loop, seconds_per_call

FACTOR_MAX = 3
ATTEMPTS = 3
BASELINE_AGE_S = 1  # the machine's speed drifts, so an older baseline is measured again


class Sample(NamedTuple):
    """Seconds per call, measured at about the same time."""

    call: float
    baseline: float
    echo: float


def unexplained_factor(alone: Sample, beside: Sample) -> float:
    """Return a call's time under a condition, divided by the time that its baselines predict."""
    slowdown = max(1, beside.baseline / alone.baseline)
    return beside.call / (alone.call * slowdown + max(0, beside.echo - alone.echo))


class Stopwatch:
    """Times rows and their baselines under one condition."""

    def __init__(self, subjects: Subjects, seconds: float, batches: int) -> None:
        self._subjects, self._seconds, self._batches = subjects, seconds, batches
        self._baselines: dict[str, tuple[float, float]] = {}  # the result and when it expires

    def sample(self, row: Row, fresh: bool = False) -> Sample:
        if fresh:
            self._baselines.clear()
        call = self._time(row.statement)
        return Sample(call, self._baseline(row.baseline), self._baseline(ECHO) if row.waits else 0)

    def _time(self, statement: str) -> float:
        loop = compile_loop(statement, self._subjects)
        return seconds_per_call(loop, self._seconds, self._batches)

    def _baseline(self, statement: str) -> float:
        if self._baselines.get(statement, (0, 0))[1] < time.monotonic():
            self._baselines[statement] = self._time(statement), time.monotonic() + BASELINE_AGE_S
        return self._baselines[statement][0]


def measure(rows: list[Row], name: str, alone: list[Sample] | None, scale: float) -> list[Sample]:
    """Time the rows in a new cluster, under one condition."""
    condition, samples = CONDITIONS[name], []
    with Subjects() as subjects, condition.start(subjects, scale):
        stopwatch = Stopwatch(subjects, condition.seconds * scale, condition.batches)
        for number, row in enumerate(rows):
            sample = stopwatch.sample(row)
            for _ in range(ATTEMPTS - 1):
                if alone and unexplained_factor(alone[number], sample) > FACTOR_MAX:
                    sample = stopwatch.sample(row, fresh=True)
            samples.append(sample)
    return samples


def print_table(rows: list[Row], alone: list[Sample], beside: dict[str, list[Sample]]) -> int:
    """Print one line per row, and return the number of cliffs."""
    print(f"{'alone, µs':>11} {'baseline':>10}", *(f"{name:>9} " for name in beside), " call")
    cliffs = 0
    for row, own, *others in zip(rows, alone, *beside.values(), strict=True):
        factors = [unexplained_factor(own, other) for other in others]
        cliffs += sum(factor > FACTOR_MAX for factor in factors)
        cells = [f"{factor:9.1f}{'!' if factor > FACTOR_MAX else ' '}" for factor in factors]
        print(f"{own.call * 1e6:11.2f} {own.baseline * 1e6:10.2f}", *cells, "", row.statement)
    print(f"\n{len(rows)} rows. Cliffs, marked with '!': {cliffs}")
    return cliffs


def main(arguments: list[str]) -> int:
    others = [name for name in CONDITIONS if name != "alone"]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", help="measure only rows that contain one of these")
    parser.add_argument("--beside", action="append", choices=others, help="default: all")
    parser.add_argument("--quick", action="store_true", help="a smoke test that judges nothing")
    options = parser.parse_args(arguments)
    rows = [row for row in ROWS if any(part in row.statement for part in options.parts or [""])]
    if not rows:
        parser.error(f"no row of benches/calls/rows.py contains {' or '.join(options.parts)}")
    scale = 0.01 if options.quick else 1
    alone = measure(rows, "alone", None, scale)
    beside = {}
    for name in options.beside or others:
        print(f"measuring beside: {name}", file=sys.stderr)
        beside[name] = measure(rows, name, alone, scale)
    return int(print_table(rows, alone, beside) > 0 and not options.quick)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
