"""`dsm bench`: what the common calls cost on this machine, beside a dict's."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from typing import Any

from dsm_native.cluster import Cluster


def _time(repeat: int, run: Any) -> float:
    samples = []
    for _ in range(5):
        started = time.perf_counter_ns()
        run()
        samples.append((time.perf_counter_ns() - started) / repeat)
    return statistics.median(samples)


def figures(cluster: Cluster) -> Iterator[str]:
    """A line per call."""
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

    put = region.put
    yield f"  get 64 B          {each(region.get):8.0f} ns   (dict.get {each(plain.get):.0f} ns)"
    many = _time(len(keys), lambda: region.get_many(keys))
    yield f"  get_many, each    {many:8.0f} ns"
    copies = region.replication_factor
    yield f"  put 64 B, {copies} copies {each(lambda key: put(key, value)):6.0f} ns"
    view = _time(1000, lambda: [region.view("large") for _ in range(1000)])
    yield f"  view of 1 MiB     {view:8.0f} ns"
    whole = _time(20, lambda: [put("large", large) for _ in range(20)]) / 1000
    yield f"  put 1 MiB, {copies} copies {whole:5.0f} µs"
