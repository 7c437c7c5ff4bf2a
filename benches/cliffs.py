"""Times every public call alone and beside unrelated activity, and marks the cliffs.

    python benches/cliffs.py [--beside CONDITION] [--quick] [part of a statement ...]

The conditions are a million keys in another region, a thread that computes in Python, 100 attached
processes, and 1,000 idle waiters. Plain Python is timed under each condition too. A cell shows by
what factor a call is slower than that baseline explains. A factor above 3 is a cliff. It is
measured again before it is marked, and it makes the exit status 1.
"""

import argparse
import functools
import sys

from calls.conditions import CONDITIONS
from calls.rows import ECHO, ROWS, Row
from calls.subjects import Subjects
from calls.timing import compile_loop, seconds_per_call

FACTOR_MAX = 3
ATTEMPTS = 3
Times = dict[str, float]  # seconds per call, by statement


def statements_of(row: Row) -> list[str]:
    return [row.statement, row.baseline, *([ECHO] if row.waits else [])]


def unexplained_factor(row: Row, alone: Times, beside: Times) -> float:
    """Return the row's time under a condition, divided by the time that its baseline predicts."""
    expected = alone[row.statement] * max(1, beside[row.baseline] / alone[row.baseline])
    if row.waits:
        expected += max(0, beside[ECHO] - alone[ECHO])
    return beside[row.statement] / expected


def measure(rows: list[Row], name: str, alone: Times | None, scale: float) -> Times:
    """Time the rows and their baselines in a new cluster, under one condition."""
    condition = CONDITIONS[name]
    time_loop = functools.partial(
        seconds_per_call, seconds=condition.seconds * scale, batches=condition.batches
    )
    with Subjects() as subjects:
        statements = dict.fromkeys(statement for row in rows for statement in statements_of(row))
        loops = {statement: compile_loop(statement, subjects) for statement in statements}
        with condition.start(subjects, scale):
            times = {statement: time_loop(loop) for statement, loop in loops.items()}
            for _ in range(ATTEMPTS - 1 if alone else 0):
                for row in rows:
                    if unexplained_factor(row, alone, times) > FACTOR_MAX:
                        again = time_loop(loops[row.statement])
                        times[row.statement] = min(times[row.statement], again)
    return times


def print_table(rows: list[Row], alone: Times, beside: dict[str, Times]) -> int:
    """Print one line per row, and return the number of cliffs."""
    print(f"{'alone, µs':>11} {'baseline':>10}", *(f"{name:>10}" for name in beside), " call")
    cliffs = 0
    for row in rows:
        factors = [unexplained_factor(row, alone, times) for times in beside.values()]
        cliffs += sum(factor > FACTOR_MAX for factor in factors)
        cells = [f"{factor:9.1f}{'!' if factor > FACTOR_MAX else ' '}" for factor in factors]
        own, baseline = alone[row.statement] * 1e6, alone[row.baseline] * 1e6
        print(f"{own:11.2f} {baseline:10.2f}", *cells, "", row.statement)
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
