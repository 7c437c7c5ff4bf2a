"""The submitting process's CPU time per task: with many workers, and in a bounded map."""

import time
from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial

import dsm_native
from benches.harness.rounds import Findings, Measurement, ratio
from benches.harness.targets import Target

TASKS = 2000


def submit_burst(pool: Executor) -> None:
    for future in [pool.submit(abs, number) for number in range(TASKS)]:
        future.result()


def map_items(pool: Executor, **options: int) -> None:
    sum(pool.map(abs, (number for number in range(20 * TASKS)), **options))


def cpu_ns(work: Callable[[], None]) -> float:
    start = time.process_time_ns()
    work()
    return time.process_time_ns() - start


def compare(above: Callable[[], None], below: Callable[[], None], rounds: int) -> Measurement:
    pairs = [(cpu_ns(above), cpu_ns(below)) for _ in range(1 + rounds)][1:]  # the first warms up
    return ratio(*zip(*pairs, strict=True))


TARGETS = (
    Target("sender_workers", "sender's CPU time per task, 32 workers / 2 workers", 1.3, 1.0),
    Target("sender_buffered", "sender's CPU time per item, with `buffersize` / without", 15, 2),
)


def measure(quick: bool) -> Findings:
    found, rounds = Findings(), 2 if quick else 25
    with dsm_native.Cluster(2) as small, dsm_native.Cluster(4 if quick else 32) as large:
        few, many = small.executor(), large.executor()
        found.figures["sender_workers"] = compare(
            partial(submit_burst, many), partial(submit_burst, few), rounds
        )
        found.figures["sender_buffered"] = compare(
            partial(map_items, few, buffersize=4000), partial(map_items, few), rounds
        )
    return found
