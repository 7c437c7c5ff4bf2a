"""Programs that retain 600 MB of their futures' results, beside the standard executor.

`tasks.pool_consumers` times these and all other ways to consume results, without Python's start.
"""

import sys

from benches.harness.programs import Program, Row, declare_targets, measure_programs
from benches.harness.rounds import Findings
from benches.tasks import _consumers
from benches.tasks.pool_consumers import SIZE

ROUNDS = 3
SIDES = ("ours", "standard")
WAYS = {
    "read_in_order": "Futures retain 600 MB, read in order",
    "retain_completed": "Futures retain 600 MB, a slow `as_completed` loop",
}


def list_programs(size: int) -> list[Program]:
    return [
        Program(
            f"futures_{way}",
            label,
            {side: [sys.executable, "-P", _consumers.__file__, side, way, size] for side in SIDES},
            [Row("time", *SIDES, 1.0, 0.5), Row("memory", *SIDES)],
            is_short=True,
            is_same=None,  # the script checks its own results
        )
        for way, label in WAYS.items()
    ]


TARGETS = declare_targets(list_programs(SIZE))


def measure(quick: bool) -> Findings:
    return measure_programs(list_programs(2000 if quick else SIZE), 1 if quick else ROUNDS)
