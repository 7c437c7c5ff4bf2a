"""A service with recycled workers and expiring keys uses level amounts of memory and descriptors.

The test process is a preloading server. One of its workers serves throughout. The others are
replaced after a few requests, and every third one is killed while it holds a lock. Every request
uses new keys. After each period the load pauses until those have expired, and a sample is taken.

`make test-long` runs this for 30 minutes. DSM_SOAK_S sets the seconds, and `pytest -s` shows the
samples.
"""

from __future__ import annotations

import itertools
import multiprocessing
import os
import signal
import time
from functools import partial

import psutil
import pytest
from campaigns import length
from children import Child
from processes import PATIENCE_S, eventually

import dsm_native as dsm
from dsm_native.cache.contents import ENTRIES, cache_names
from dsm_native.prometheus import Counter, Gauge, Histogram, generate_latest
from dsm_native.regions.hidden import cached_region

SECONDS = length(0.0, 1800.0, "DSM_SOAK_S")
PERIODS_MIN = 2
GENERATIONS = 30 if SECONDS else 3  # of recycled workers in a period
PAUSE_S = 0.1 if SECONDS else 0.0  # after each generation, to limit the request rate
REQUESTS = 20  # that each worker serves in a generation
TTL_S = 0.05
NODES = 2
# The growth that counts as level. In a full run, it is a few bytes per request.
TOLERANCE = {"objects": 20, "bytes in use": 256 << 10, "shm": 8 << 20, "memory": 4 << 20, "fds": 2}


class Shop:
    def __init__(self, cluster):
        from dsm_native.cachelib import Cache
        from dsm_native.limits import Storage

        self.cluster = cluster
        self.pages = cluster.cache("pages", ttl=TTL_S)
        self.tokens = cluster.region("tokens", ttl=TTL_S)
        self.stock = cluster.region("stock")
        self.sessions = Cache(cluster.name, key_prefix="sessions", linger=0)
        self.limits = Storage(f"dsm://{cluster.name}?linger=0")
        self.requests = Counter("requests", "Requests.", ["path"], cluster=cluster.name)
        self.seconds = Histogram("seconds", "Durations.", cluster=cluster.name)
        self.active = Gauge("active", "Active.", multiprocess_mode="livesum", cluster=cluster.name)
        self.served = Gauge("served", "Served.", multiprocess_mode="sum", cluster=cluster.name)

    def serve(self, batch):
        for number in range(REQUESTS):
            user = f"{batch}.{number}"
            with self.active.track_inprogress(), self.seconds.time():
                self.limits.incr(f"fixed/{user}", TTL_S)
                self.limits.acquire_entry(f"moving/{user}", 5, TTL_S)
                self.sessions.set(user, {"cart": [user] * number}, timeout=TTL_S)
                self.pages.get_or_load(user, lambda _key, size=300 * number**2: bytes(size))
                self.tokens[user] = user
                with self.cluster.lock(user), self.cluster.lock(f"shelf {number % 4}"):
                    self.stock.add(number % 4)
            self.requests.labels(f"/{number % 4}").inc()
            self.served.inc()
        for node in range(NODES):
            assert self.cluster.submit(abs, batch, node=node).result() == batch
        assert b"requests_total" in generate_latest(cluster=self.cluster.name)

    def serve_forever(self, batches, say):
        while True:
            self.serve(batches.recv())
            say("served")

    def serve_once(self, batch, killed, _say):
        self.serve(batch)
        if killed:
            with self.active.track_inprogress(), self.cluster.lock("shelf 0"):
                os.kill(os.getpid(), signal.SIGKILL)
        while not self.cluster.closed:  # each adapter has opened it too
            self.cluster.close()


def take_sample(cluster, worker_pid):
    handle = cluster._handle

    def expired():
        return not any(len(cached_region(handle, ENTRIES + name)) for name in cache_names(handle))

    eventually(expired, "the expired entries are deleted")
    generate_latest(cluster=cluster.name)  # merges the gauges of dead workers
    stats = cluster.stats()
    nodes = stats["nodes"].values()
    sample = {
        ("objects", "cluster"): sum(node["objects"] for node in nodes),
        ("bytes in use", "cluster"): sum(node["used_bytes"] for node in nodes),
        ("shm", "cluster"): stats["shm_bytes"],
    }
    pids = {"server": os.getpid(), "worker": worker_pid}
    pids |= {f"node {number}": node["pid"] for number, node in stats["nodes"].items()}
    for role, pid in pids.items():
        process = psutil.Process(pid)
        memory = process.memory_info()
        sample["memory", role] = memory.rss - memory.shared
        sample["fds", role] = process.num_fds()
    return sample


def assert_level(peaks, sample):
    """Wait until nothing exceeds its early peak. A cleanup in progress ends, and a leak stays."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        report = {key: (peaks[key], value) for key, value in sample().items()}
        grown = [key for key, (early, late) in report.items() if late - early > TOLERANCE[key[0]]]
        if not grown or time.monotonic() > deadline:
            break
        time.sleep(0.1)
    for key, (early, late) in report.items():
        print(f"{key[0]} of {key[1]}: {early:,} -> {late:,}")
    assert not grown


@pytest.mark.long
def test_memory_and_descriptors_stay_level(name, caplog):
    pytest.importorskip("cachelib")
    pytest.importorskip("limits")
    caplog.set_level("ERROR", "dsm_native")  # pytest would retain the record of each kill
    samples, batches = [], itertools.count()
    inbox, outbox = multiprocessing.Pipe(False)
    cluster = dsm.open(name, nodes=NODES, stripes=64, detection="relaxed")
    try:
        shop = Shop(cluster)
        with inbox, outbox, Child(partial(shop.serve_forever, inbox)) as worker:
            end = time.monotonic() + SECONDS
            while len(samples) < PERIODS_MIN or time.monotonic() < end:
                for generation in range(GENERATIONS):
                    killed = generation % 3 == 0
                    outbox.send(next(batches))
                    with Child(partial(shop.serve_once, next(batches), killed)) as recycled:
                        assert recycled.ends() == (signal.SIGKILL if killed else 0)
                    assert worker.hears() == "served"
                    time.sleep(PAUSE_S)
                samples.append(take_sample(cluster, worker.pid))
                print(*samples[-1].values())
            early = samples[: max(1, len(samples) // 3)]
            peaks = {key: max(sample[key] for sample in early) for key in early[0]}
            assert_level(peaks, partial(take_sample, cluster, worker.pid))
        assert sum(shop.stock.values()) == next(batches) * REQUESTS
        assert cluster.check().clean
    finally:
        while not cluster.closed:
            cluster.close()
