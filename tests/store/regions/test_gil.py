"""A call that neither waits nor copies megabytes keeps the GIL."""

from __future__ import annotations

import contextlib
import sys
import threading
import time

import pytest
from processes import FREE_THREADED

import dsm_native as dsm

pytestmark = pytest.mark.skipif(FREE_THREADED, reason="this Python has no GIL")

SIZES = [10, 10_000, 500_000]


@contextlib.contextmanager
def waiting_thread():
    """Yield the turns of a thread that runs only when this one releases the GIL by itself."""
    turns, stop = [], []

    def take_turns():
        while not stop:
            turns.append(1)
            time.sleep(0.00001)

    interval = sys.getswitchinterval()
    sys.setswitchinterval(100)
    thread = threading.Thread(target=take_turns)
    thread.start()
    try:
        yield turns
    finally:
        stop.append(1)
        thread.join()
        sys.setswitchinterval(interval)


def count_handovers(call, repeats=60):
    """Return how many calls let the other thread run."""
    call()
    handovers = 0
    with waiting_thread() as turns:
        for _ in range(repeats):
            before = len(turns)
            call()
            handovers += len(turns) > before
    return handovers


def enter(manager):
    with manager:
        pass


def calls_with(cluster, value):
    region, cache, queue = cluster.region("r"), cluster.cache("c"), cluster.queue("q")
    causal = cluster.region("causal", consistency="causal")
    array = cluster.array(f"a{len(value)}", (4, len(value)), "u1", tile_rows=1)
    region["a"] = cache["a"] = causal["a"] = value
    return {
        "region.put": lambda: region.put("a", value),
        "region.get": lambda: region.get("a"),
        "region.get_many": lambda: region.get_many(["a"]),
        "region.transact": lambda: region.transact(lambda each: each.put("a", each["a"])),
        "cache.put": lambda: cache.put("a", value),
        "cache.get": lambda: cache.get("a"),
        "causal.put": lambda: causal.put("a", value),
        "causal.get": lambda: causal.get("a"),
        "queue": lambda: (queue.put(value), queue.get()),
        "array.writing": lambda: enter(array.writing(slice(1, 2))),
        "array.reading": lambda: enter(array.reading(slice(1, 2))),
        "array.snapshot": lambda: array.snapshot(slice(1, 2)),
    }


@pytest.mark.parametrize("size", SIZES)
def test_short_calls_keep_the_gil(cluster, size):
    handovers = {
        name: count_handovers(call) for name, call in calls_with(cluster, bytes(size)).items()
    }
    # A node that applies the same log may hold a lock now and then, and the call waits for it.
    allowed = {name: 30 if "causal" in name else 5 for name in handovers}
    assert {name: count for name, count in handovers.items() if count > allowed[name]} == {}


def test_a_long_copy_releases_the_gil():
    with dsm.Cluster(nodes=1) as cluster:
        cluster["a"] = value = bytes(8 << 20)
        for call in (lambda: cluster.default.put("a", value), lambda: cluster.default.get("a")):
            assert any(count_handovers(call, 5) for _ in range(100))
