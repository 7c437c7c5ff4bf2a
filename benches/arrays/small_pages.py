"""Large data in new memory, in a process that gets no huge pages. Neither do the peers."""

import ctypes

from benches.arrays._large_data import ROWS, first_put, frames, measure_rows, named_array, restore
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings
from benches.harness.targets import Target

PR_SET_THP_DISABLE = 41
PREFIX = "small_pages"
TIME_LIMIT_S = 400
SMALL_ROWS = tuple(it for it in ROWS if it.workload in (first_put, named_array, restore, frames))
TARGETS = tuple(
    Target(row.name(PREFIX), f"{row.what}, no huge pages / {row.peer}", None, None)
    for row in SMALL_ROWS
)
COMPARISONS = tuple(
    Comparison(f"{row.what}, no huge pages", row.name(PREFIX), "ours", {"peer": row.peer}, 1)
    for row in SMALL_ROWS
)


def measure(quick: bool) -> Findings:
    if ctypes.CDLL(None, use_errno=True).prctl(
        PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0))
    ):
        raise OSError(ctypes.get_errno(), "cannot disable huge pages")
    return measure_rows(SMALL_ROWS, PREFIX, quick)
