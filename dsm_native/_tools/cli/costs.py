"""`dsm bench`: measures common calls on this machine, with `dict.get` for comparison."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from typing import Any

from dsm_native._cluster.cluster import Cluster
from dsm_native._native import steady_time as time


def _time(repeat: int, run: Any) -> float:
    samples = []
    for _ in range(5):
        started = time.perf_counter_ns()
        run()
        samples.append((time.perf_counter_ns() - started) / repeat)
    return statistics.median(samples)


def figures(cluster: Cluster) -> Iterator[tuple[str, float]]:
    """Yield the name of each call and its median time in nanoseconds."""
    region = cluster.region("bench")
    keys = [f"key:{number:06d}" for number in range(10_000)]
    value = b"x" * 64
    plain = dict.fromkeys(keys, value)
    region.put_many(plain)
    large = b"y" * (1 << 20)
    region.put("large", large)

    def each(call: Any) -> float:
        def run() -> None:
            for key in keys:
                call(key)

        return _time(len(keys), run)

    put, copies = region.put, f"{region.replication_factor} copies"
    yield "dict.get", each(plain.get)
    yield "get 64 B", each(region.get)
    yield "get_many 64 B, each", _time(len(keys), lambda: region.get_many(keys))
    yield f"put 64 B, {copies}", each(lambda key: put(key, value))
    yield "view 1 MiB", _time(1000, lambda: [region.view("large") for _ in range(1000)])
    yield f"put 1 MiB, {copies}", _time(20, lambda: [put("large", large) for _ in range(20)])
