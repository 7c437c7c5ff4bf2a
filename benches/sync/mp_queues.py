"""`dsm_native.mp.Queue` against the standard queue, from a forked producer to its parent.

Each round includes the creation of its queue and the start of its producer. For the peak memory,
each frame is a new array, as from a camera. One repeated array would wait in the standard queue as
a mere reference.
"""

import multiprocessing
import statistics
import time
from collections.abc import Callable

import numpy as np

from benches.harness import peak_memory
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from dsm_native import mp


def produce(queue, create: Callable[[int], object], count: int) -> None:
    for number in range(count):
        queue.put(create(number))


def time_item(module, create: Callable[[int], object], count: int, maxsize: int) -> float:
    """Return the nanoseconds per item."""
    context, started = module.get_context("fork"), time.perf_counter_ns()
    queue = context.Queue(maxsize)
    producer = context.Process(target=produce, args=(queue, create, count))
    producer.start()
    for _ in range(count):
        item = queue.get()
    producer.join()
    elapsed = time.perf_counter_ns() - started
    assert np.array_equal(item, create(count - 1))
    return elapsed / count


TARGETS = (
    Target("mp_queue_frames", "`mp.Queue` of 1080p frames / the standard queue", 0.25, 0.08),
    Target("mp_queue_records", "`mp.Queue` of small records / the standard queue", 0.4, 0.15),
    Target("mp_queue_frames_memory", "peak memory with distinct frames / standard", None, None),
    Target("mp_queue_records_memory", "peak memory with those records / standard", None, None),
)


def measure(quick: bool) -> Findings:
    frame, found = np.ones((1080, 1920, 3), np.uint8), Findings()
    workloads = {
        "mp_queue_frames": (lambda _: frame, 4 if quick else 120, 8),
        "mp_queue_records": (
            lambda n: {"id": n, "name": f"item {n}", "score": n / 7},
            500 if quick else 40_000,
            1000,
        ),
    }
    for name, workload in workloads.items():
        ours, peer = [], []
        for _ in range(2 if quick else 5):
            ours.append(time_item(mp, *workload))
            peer.append(time_item(multiprocessing, *workload))
        medians = (statistics.median(times) / 1000 for times in (ours, peer))
        found.raw[name] = {"ours": ours, "peer": peer}
        found.figures[name] = ratio(ours, peer, "{:,.1f} µs against {:,.1f} µs".format(*medians))
        create, *counts = workload
        distinct = (lambda number, create=create: create(number).copy(), *counts)
        peaks = (
            [peak_memory.measure_call(time_item, module, *distinct) for _ in range(2)]
            for module in (mp, multiprocessing)
        )
        found.figures[f"{name}_memory"] = peak_memory.compare(*peaks)
    return found
