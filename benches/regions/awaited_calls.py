"""The time that awaiting adds to a call of a strong region."""

import asyncio
import os
import time
from itertools import pairwise

import dsm_native
from benches.harness.rounds import Findings, spread
from benches.harness.targets import Target

VALUE = bytes(64)
CALLS = 2000

TARGETS = (
    Target("get_async", "get_async minus get, 64 B, strong region", 1, None, "µs"),
    Target("put_async", "put_async minus put, 64 B, strong region", 1, None, "µs"),
)


async def measure_round(region: dsm_native.Region) -> tuple[float, float]:
    """Return the added microseconds of a get and of a put."""
    times = [time.perf_counter()]
    for _ in range(CALLS):
        region.get("key")
    times.append(time.perf_counter())
    for _ in range(CALLS):
        await region.get_async("key")
    times.append(time.perf_counter())
    for _ in range(CALLS):
        region.put("key", VALUE)
    times.append(time.perf_counter())
    for _ in range(CALLS):
        await region.put_async("key", VALUE)
    times.append(time.perf_counter())
    get, get_async, put, put_async = ((end - start) * 1e6 / CALLS for start, end in pairwise(times))
    return get_async - get, put_async - put


def measure(quick: bool) -> Findings:
    with dsm_native.open(f"awaited{os.getpid()}") as cluster:
        cluster["key"] = VALUE
        rounds = [asyncio.run(measure_round(cluster.default)) for _ in range(9 if quick else 100)]
    gets, puts = zip(*rounds, strict=True)
    return Findings({"get_async": spread(gets), "put_async": spread(puts)})
