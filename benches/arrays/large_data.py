"""Large data in new memory, with huge pages if the kernel grants them."""

import numpy as np

from benches.arrays._large_data import RAY_ROW, ROWS, SIZE, SORTED_ROW, measure_rows
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings
from benches.harness.targets import Target

PREFIX = "large"
TIME_LIMIT_S = 400
ALL_ROWS = (*ROWS, SORTED_ROW, RAY_ROW)
TARGETS = tuple(
    Target(row.name(PREFIX), f"{row.what} / {row.peer}", row.must, row.aim) for row in ALL_ROWS
)
COMPARISONS = tuple(
    Comparison(row.what, row.name(PREFIX), "ours", {"peer": row.peer}, 1) for row in ALL_ROWS
)


def touch_free_memory() -> None:
    """Make a hypervisor back the kernel's free pages. `idle_memory.py` measures the other state."""
    np.ones(4 * SIZE, "u1")


def measure(quick: bool) -> Findings:
    return measure_rows(ALL_ROWS, PREFIX, quick, touch_free_memory)
