"""Maps that repeat a large input, and uneven maps, beside joblib, mpire and the standard pool.

No side has an option. The uneven maps sleep in 16 workers, and their ideal is the standard pool
with `chunksize=1`, in which each free worker takes the next item. `_maps.py` has the programs.
"""

import sys
from pathlib import Path

from benches.harness.programs import Program, Row, declare_targets, measure_programs
from benches.harness.rounds import Findings

TIME_LIMIT_S = 500
ROUNDS, QUICK_SCALE = 3, 0.02
SCRIPT = Path(__file__).with_name("_maps.py")
REPEATING = {
    "partial": "`partial`, 300 MB array",
    "method": "Method, 50 MB array",
    "starmap": "`starmap`, 100 MB frame",
}
UNEVEN = {
    "sorted": "Files sorted by size",
    "region": "One slow region",
    "resumed": "Resumed, 90% done",
}
PEERS = ("joblib", "standard", "mpire")
REPEATING_ROWS = (
    Row("time", "fork", "joblib", 0.6, 0.3),
    Row("time", "forkserver", "joblib", 0.8),
    Row("memory", "fork", "joblib", 1.0, 0.6),
)


def build_commands(name: str, sides: tuple[str, ...], scale: float) -> dict[str, list]:
    return {side: [sys.executable, SCRIPT, name, side, scale] for side in sides}


def list_programs(scale: float) -> list[Program]:
    repeating = [
        Program(
            f"maps_{name}",
            label,
            build_commands(name, ("fork", "forkserver", *PEERS), scale),
            REPEATING_ROWS,
            packages=("joblib", "mpire", "pandas"),
            stoppable=("standard", "mpire"),  # they pickle the input for each chunk
            is_short=True,
        )
        for name, label in REPEATING.items()
    ]
    uneven = [
        Program(
            f"maps_{name}",
            label,
            build_commands(name, ("fork", "ideal", *PEERS), scale),
            [Row("time", "fork", "ideal", 1.15, 1.05)],
            packages=("joblib", "mpire"),
            once=PEERS,
        )
        for name, label in UNEVEN.items()
    ]
    return repeating + uneven


TARGETS = declare_targets(list_programs(1))


def measure(quick: bool) -> Findings:
    return measure_programs(list_programs(QUICK_SCALE if quick else 1), 1 if quick else ROUNDS)
