"""A worker queries a library's object: frozen with `attributes=True` against its private copy.

The memory is the growth of the worker's anonymous memory from receiving and querying the object.
The worker has queried a tiny object before, so that the library's imports do not count.
"""

import ctypes
import gc
import hashlib
import time
from pathlib import Path
from typing import Any

import dsm_native as dsm
from benches.frozen._objects import OBJECTS
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from dsm_native import mp

TINY_SCALE = 0.02
TARGETS = tuple(
    target
    for kind, (label, _, _) in OBJECTS.items()
    for target in (
        Target(f"attributes_{kind}_memory", f"a worker's memory for {label}, frozen / private",
               0.25, 0.1),
        Target(f"attributes_{kind}_time", f"CPU time of queries on {label}, frozen / private",
               1.6, 1),
    )
)  # fmt: skip
received: list[Any] = []


def read_private_bytes() -> int:
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)  # freed memory, such as that of a message, does not count
    return 1024 * int(Path("/proc/self/status").read_text().split("RssAnon:")[1].split()[0])


def prepare(kind: str) -> int:
    _, create, query = OBJECTS[kind]
    query(create(TINY_SCALE))
    return read_private_bytes()


def receive(value: Any) -> None:
    received.append(value)


def run_queries(kind: str) -> tuple[float, bytes]:
    start = time.process_time()
    result = OBJECTS[kind][2](received[0])
    return time.process_time() - start, hashlib.sha256(repr(result).encode()).digest()


def measure_object(kind: str, quick: bool, found: Findings) -> None:
    plain, context = OBJECTS[kind][1](TINY_SCALE if quick else 1), mp.get_context("spawn")
    with context.Pool(1) as ours, context.Pool(1) as peer:
        pools = ours, peer
        before = [pool.apply(prepare, (kind,)) for pool in pools]
        ours.apply(receive, (dsm.freeze(plain, attributes=True),))
        peer.apply(receive, (plain,))
        rounds = [pool.apply(run_queries, (kind,)) for pool in pools * (1 if quick else 4)]
        after = [pool.apply(read_private_bytes) for pool in pools]
    seconds, results = zip(*rounds, strict=True)
    assert len(set(results)) == 1, kind
    sizes = [max(end - start, 4096) / 1e6 for start, end in zip(before, after, strict=True)]
    note = f"{sizes[0]:.1f} MB against {sizes[1]:.0f} MB"
    found.figures[f"attributes_{kind}_memory"] = ratio(sizes[:1], sizes[1:], note)
    note = f"{min(seconds[::2]):.2f} s against {min(seconds[1::2]):.2f} s"
    found.figures[f"attributes_{kind}_time"] = ratio(seconds[::2], seconds[1::2], note)


def measure(quick: bool) -> Findings:
    found = Findings()
    for kind in OBJECTS:
        measure_object(kind, quick, found)
    return found
