"""Large data in memory that has been free for a while, which a hypervisor may have taken back."""

import time

from benches.arrays._large_data import ROWS, first_put, measure_rows
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings
from benches.harness.targets import Target

PREFIX = "idle_memory"
PAUSE_S = 8  # Linux reports free pages to the hypervisor in batches, every two seconds
IDLE_ROWS = tuple(
    row._replace(what=f"{row.what}, after a pause") for row in ROWS if row.workload is first_put
)
TARGETS = tuple(
    Target(row.name(PREFIX), f"{row.what} / {row.peer}", row.must, row.aim) for row in IDLE_ROWS
)
COMPARISONS = tuple(
    Comparison(row.what, row.name(PREFIX), "ours", {"peer": row.peer}, 1) for row in IDLE_ROWS
)


def measure(quick: bool) -> Findings:
    return measure_rows(IDLE_ROWS, PREFIX, quick, lambda: time.sleep(PAUSE_S))
