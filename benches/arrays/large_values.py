"""The rows on large data that `large_data.py` leaves out, under the same conditions."""

from benches.arrays._large_data import ROWS, measure_rows
from benches.arrays.large_data import PREFIX, PUBLISHED_ROWS, declare_targets, touch_free_memory
from benches.harness.rounds import Findings

TIME_LIMIT_S = 300
OTHER_ROWS = tuple(row for row in ROWS if row not in PUBLISHED_ROWS)
TARGETS = declare_targets(OTHER_ROWS)


def measure(quick: bool) -> Findings:
    return measure_rows(OTHER_ROWS, PREFIX, quick, touch_free_memory)
