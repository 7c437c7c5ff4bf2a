"""Large data in new memory, in a process that gets no huge pages. Neither do the peers."""

import ctypes

from benches.arrays._large_data import ROWS, measure_rows
from benches.harness.rounds import Findings
from benches.harness.targets import Target

PR_SET_THP_DISABLE = 41
PREFIX = "small_pages"
TIME_LIMIT_S = 400
TARGETS = tuple(
    Target(row.name(PREFIX), f"{row.what}, no huge pages / {row.peer}", None, None) for row in ROWS
)


def measure(quick: bool) -> Findings:
    if ctypes.CDLL(None, use_errno=True).prctl(
        PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0))
    ):
        raise OSError(ctypes.get_errno(), "cannot disable huge pages")
    return measure_rows(ROWS, PREFIX, quick)
