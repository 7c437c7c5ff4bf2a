"""Time and memory per byte of large data at ten times the usual size."""

import shutil
from pathlib import Path

import numpy as np

from benches.arrays._large_data import QUICK_SIZE, SIZE, first_put, get, holding, named_array, share
from benches.harness.rounds import Findings, Measurement
from benches.harness.targets import Target

FACTOR, ROUNDS = 10, 3
WORKLOADS = {
    first_put: "first `put`",
    named_array: "named array",
    share: "`dsm.share`",
    get: "`get`",
}
TARGETS = (
    *(
        Target(f"tenfold_{work.__name__}", f"{what}, time per byte: tenfold size / usual", 1.5, 1.1)
        for work, what in WORKLOADS.items()
    ),
    Target("tenfold_memory", "memory per byte of a value: tenfold size / usual", 1.05, 1),
)


def measure_costs(size: int) -> list[float]:
    """Return one cost for each target. The best round counts, because in the others a hypervisor
    may have to provide memory, and more so at the larger size."""
    data, costs = np.arange(size // 8, dtype=float), []
    for workload in WORKLOADS:
        with workload(data) as (run_ours, _):
            costs.append(min(run_ours() for _ in range(ROUNDS)))
    with holding(data) as cluster:
        return [*costs, cluster.stats()["shm_bytes"]]


def measure(quick: bool) -> Findings:
    found, size = Findings(), QUICK_SIZE if quick else SIZE
    needed = 3.3 * FACTOR * size  # the source and two replicas
    available = int(Path("/proc/meminfo").read_text().split("MemAvailable:")[1].split()[0]) << 10
    if min(available, shutil.disk_usage("/dev/shm").free * 3 / 2) < needed:
        reason = f"needs {needed / 1e9:.0f} GB of memory, two thirds of it in /dev/shm"
        found.unmeasured = {target.name: reason for target in TARGETS}
        return found
    costs = measure_costs(size), measure_costs(FACTOR * size)
    for target, usual, tenfold in zip(TARGETS, *costs, strict=True):
        value = tenfold / usual / FACTOR
        found.raw[target.name] = {"usual": usual, "tenfold": tenfold}
        found.figures[target.name] = Measurement(value, value, value, ROUNDS, "the best round")
    return found
