"""Pools of 8, 64 and 256 forked workers: their memory, their idle CPU use and the cost of a task.

These runs are oversubscribed on a machine with fewer CPUs than workers. They show how the costs
grow, and not a speedup. Each row divides the growth by that of the number of workers, so 1 is
linear. Run this file to measure only these rows.
"""

import os
import statistics
import time

import psutil
from machine import processor_ns
from rounds import Findings, ratio

from dsm_native.multiprocessing import Pool

TASKS = 200  # per round
IDLE_S = 0.5  # one window of the CPU measurement


def measure(count: int, rounds: int) -> dict[str, list[float]]:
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
    measured = found.raw["workers"] = {count: measure(count, rounds) for count in counts}
    few, many = min(counts), max(counts)
    for cost, unit in (("memory", "MiB"), ("idle", "% of a core"), ("task", "µs")):
        medians = ", ".join(
            f"{count}: {statistics.median(measured[count][cost]):,.1f}" for count in counts
        )
        note = f"{unit} by workers, {medians}; oversubscribed on {psutil.cpu_count()} CPUs"
        linear = [value * many / few for value in measured[few][cost]]
        found.figures[f"workers_{cost}"] = ratio(measured[many][cost], linear, note)
    return found


if __name__ == "__main__":
    for row, figure in workers(3, (8, 64, 256)).figures.items():
        print(f"{row}: {figure.value:.3g} ({figure.low:.3g} to {figure.high:.3g}), {figure.note}")
