"""Pools of 8, 64 and 256 forked workers: their memory, their idle CPU use and the cost of a task.

These runs are oversubscribed on a machine with fewer CPUs than workers. They show how the costs
grow, and not a speedup. Each row divides the growth by that of the number of workers, so 1 is
linear.
"""

import os
import statistics
import time

import psutil

from benches.harness.machine import processor_ns
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from dsm_native.multiprocessing import Pool

TASKS = 200  # per round
IDLE_S = 0.5  # one window of the CPU measurement


def measure_pool(count: int, rounds: int) -> dict[str, list[float]]:
    """Return each round's MiB, idle share of a core in percent, and microseconds per task."""
    found = {"memory": [], "idle": [], "task": []}
    with Pool(count, start_method="fork") as pool:
        pool.map(time.sleep, [0.01] * 2 * count, 1)
        processes = psutil.Process().children(recursive=True)
        pids = [os.getpid(), *(process.pid for process in processes)]
        for _ in range(rounds):
            started = time.perf_counter()
            for number in range(TASKS):
                pool.apply(abs, (number,))
            found["task"].append((time.perf_counter() - started) / TASKS * 1e6)
            used, started = processor_ns(pids), time.monotonic_ns()
            time.sleep(IDLE_S)
            used = processor_ns(pids) - used
            found["idle"].append(100 * used / (time.monotonic_ns() - started))
        memory = sum(process.memory_full_info().pss for process in processes) / (1 << 20)
        found["memory"] = [memory] * rounds
    return found


def workers(rounds: int, counts: tuple[int, ...]) -> Findings:
    """Compare the largest of the pools with the smallest."""
    found = Findings()
    measured = found.raw["workers"] = {count: measure_pool(count, rounds) for count in counts}
    few, many = min(counts), max(counts)
    for cost, unit in (("memory", "MiB"), ("idle", "% of a core"), ("task", "µs")):
        medians = ", ".join(
            f"{count}: {statistics.median(measured[count][cost]):,.1f}" for count in counts
        )
        note = f"{unit} by workers, {medians}; oversubscribed on {psutil.cpu_count()} CPUs"
        linear = [value * many / few for value in measured[few][cost]]
        found.figures[f"workers_{cost}"] = ratio(measured[many][cost], linear, note)
    return found


TARGETS = (
    Target("workers_memory", "memory per worker, 256 workers / 8 (oversubscribed)", 1.25, 1.0),
    Target("workers_idle", "idle CPU per worker, 256 workers / 8 (oversubscribed)", 1.25, 1.0),
    Target("workers_task", "time of a task per worker, 256 workers / 8 (oversubscribed)", 1.0, 0.1),
)


def measure(quick: bool) -> Findings:
    if quick:
        return workers(rounds=2, counts=(2, 4))
    return workers(rounds=3, counts=(8, 64, 256))
