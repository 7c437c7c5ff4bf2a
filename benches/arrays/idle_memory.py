"""Large data in memory that has been free for a while, which a hypervisor may have taken back."""

import time

from benches.arrays._large_data import ROWS, first_put, measure_rows, named_array, share
from benches.harness.rounds import Findings
from benches.harness.targets import Target

PREFIX = "idle_memory"
TIME_LIMIT_S = 600
PAUSE_S = 8  # Linux reports free pages to the hypervisor in batches, every two seconds
IDLE_ROWS = tuple(
    row._replace(what=f"{row.what}, after a pause")
    for row in ROWS
    if row.workload in (first_put, named_array, share)
)
TARGETS = tuple(
    Target(row.name(PREFIX), f"{row.what} / {row.peer}", row.must, row.aim) for row in IDLE_ROWS
)


def measure(quick: bool) -> Findings:
    return measure_rows(IDLE_ROWS, PREFIX, quick, lambda: time.sleep(PAUSE_S))
