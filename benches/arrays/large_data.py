"""Large data in new memory, with huge pages if the kernel grants them: the published rows."""

import numpy as np

from benches.arrays._large_data import RAY_ROW, ROWS, SIZE, SORTED_ROW, Row, measure_rows
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings
from benches.harness.targets import Target

PREFIX = "large"
TIME_LIMIT_S = 300
PUBLISHED_ROWS = (
    *(row for row in ROWS if row.workload.__name__ in ("share", "restore", "frames")),
    SORTED_ROW,
    RAY_ROW,
)


def declare_targets(rows: tuple[Row, ...]) -> tuple[Target, ...]:
    return tuple(Target(it.name(PREFIX), f"{it.what} / {it.peer}", it.must, it.aim) for it in rows)


TARGETS = declare_targets(PUBLISHED_ROWS)
COMPARISONS = tuple(
    Comparison(row.what, row.name(PREFIX), "ours", {"peer": row.peer}, 1) for row in PUBLISHED_ROWS
)


def touch_free_memory() -> None:
    """Make a hypervisor back the kernel's free pages. `idle_memory.py` measures the other state."""
    np.ones(4 * SIZE, "u1")


def measure(quick: bool) -> Findings:
    return measure_rows(PUBLISHED_ROWS, PREFIX, quick, touch_free_memory)
