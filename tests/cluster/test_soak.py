"""A service that uses every feature under kills keeps its segments, memory and descriptors level.

The test process is a preloading server. One of its workers serves throughout, and the others are
replaced after a few requests. Twice a second a worker is killed at a random moment of a request
that uses every feature, and every fourth time a node is killed too. Every request uses new keys and
a new lock name. After each period the load pauses until the keys are gone, and a sample is taken.
The locks of killed workers are never opened again.

`make test-long` runs this for 8 minutes. DSM_SOAK_S sets the seconds, and `pytest -s` shows the
samples.
"""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import random
import signal
import time
from functools import partial
from pathlib import Path

import psutil
import pytest
from campaigns import choose_seed, length
from children import Child
from processes import TIMEOUT_S, eventually
from segments import Segment

import dsm_native as dsm
from dsm_native._store.cache.contents import ENTRIES, cache_names
from dsm_native._store.regions import key_lock, sessions
from dsm_native._store.regions.hidden import cached_region
from dsm_native.prometheus import Counter, Gauge, Histogram, generate_latest

SECONDS = length(0.0, 480.0, "DSM_SOAK_S")
PERIODS_MIN = 2
GENERATIONS = 20 if SECONDS else 4  # of recycled workers in a period
GENERATION_S = 0.5 if SECONDS else 0.05  # between two kills
REQUESTS = 20  # that each worker serves in a generation
TTL_S = 0.05
NODES = 3  # the last one is killed
LOG_RECORDS = 1024
REGIONS = {
    "strong": {},
    "sequential": {"consistency": "sequential"},
    "raft": {"protocol": "raft"},
    "causal": {"consistency": "causal"},
    "eventual": {"consistency": "eventual"},
}
ORDERED = ("sequential", "raft")
# The growth that counts as level. In a full run, it is a few bytes per request.
TOLERANCE = {
    "objects": 20,
    "handovers": 16 * 64,  # a few stay in each stripe
    "bytes in use": 512 << 10,
    "shm": 4 << 20,
    "memory": 4 << 20,
    "fds": 2,
}
REMEMBERED = 100
# These grow until the cluster remembers so many dead holders.
LIMITS = {"key locks": REMEMBERED + 20, "named objects": REMEMBERED + 300}
SYNC_COUNT = slice(216, 220)  # in the control header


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
        self.regions = {name: cluster.region(name, **its) for name, its in REGIONS.items()}
        self.bounded = cluster.cache("bounded", maxsize=50)
        self.mail, self.jobs = cluster.queue("mail"), cluster.queue("jobs", acknowledge=True)
        self.news = cluster.channel("news", history=8)
        self.grid = cluster.array("grid", (64, 1024), "f8")
        self.managed = dsm.Manager(cluster).dict()

    def use_everything(self, user):
        cluster, value = self.cluster, bytes(random.choice([10, 1000, 20_000]))
        with cluster.lock(user), self.stock.lock(user), cluster.semaphore("doors", 4):
            for name, region in self.regions.items():
                region[user] = value
                region.add("visits")
                if name == "strong" or name in ORDERED:
                    region.transact(lambda change: change.put(user, change[user] + b"."))
                assert region.pop(user).startswith(value)
        self.bounded[user] = self.managed[user] = user
        del self.managed[user]
        self.mail.put(value)
        self.mail.get()
        self.jobs.put(value)
        self.jobs.take().ack()
        self.news.put(user)
        cluster.event("open").set()
        with (changed := cluster.condition("changed")):
            changed.notify_all()
        cluster.counter("visits").add()
        cluster.atomic("totals", "int64", 4).fetch_add(0, 1)
        with self.grid.writing(slice(0, 8)) as rows:
            rows += 1
        # The test kills the last node at any time, also while that runs these tasks.
        assert cluster.submit(len, value, retries=1).result() == len(value)
        assert cluster.map(abs, range(-5, 0), retries=1) == [5, 4, 3, 2, 1]

    def serve_until_killed(self, batch, send):
        for number in itertools.count():
            self.use_everything(f"{batch}.{number}")
            if number == 0:
                send("serving")

    def discard_leftovers(self):
        """Remove the keys and items of killed workers, which are the application's to remove."""
        for name, region in self.regions.items():
            if name in ORDERED:  # a transaction's decision stays while its record is in the log
                region.put_many([("visits", 0)] * LOG_RECORDS)
            if name != "strong":
                region.catch_up()
            region.clear()
        self.bounded.clear()
        self.managed.clear()
        with contextlib.suppress(dsm.QueueEmptyError):
            while True:
                self.mail.get_nowait()
        while self.jobs.unfinished_tasks:
            self.jobs.take(timeout=TIMEOUT_S).ack()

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
        self.use_everything(f"{batch}")
        for node in range(NODES - 1):
            assert self.cluster.submit(abs, batch, node=node).result() == batch
        assert b"requests_total" in generate_latest(cluster=self.cluster.name)

    def serve_forever(self, batches, send):
        while True:
            self.serve(batches.recv())
            send("served")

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
    handovers = cached_region(handle, sessions.REGION)
    key_locks = cached_region(handle, key_lock._REGION)
    records = (len(handovers) + len(key_locks)) * handovers.replication_factor
    named = int.from_bytes(Segment(cluster.name).bytes[SYNC_COUNT], "little")
    sample = {
        ("objects", "cluster"): sum(node["objects"] for node in nodes) - records,
        ("handovers", "cluster"): len(handovers),
        ("key locks", "cluster"): len(key_locks),
        ("named objects", "cluster"): named,
        ("bytes in use", "cluster"): sum(node["used_bytes"] for node in nodes),
        ("shm", "cluster"): stats["shm_bytes"],
    }
    for segment in Path("/dev/shm").glob(f"*{cluster.name}*"):
        sample["shm", segment.name] = segment.stat().st_blocks * 512
    pids = {"server": os.getpid(), "worker": worker_pid}
    pids |= {f"node {number}": stats["nodes"][number]["pid"] for number in range(NODES - 1)}
    for role, pid in pids.items():
        process = psutil.Process(pid)
        memory = process.memory_info()
        sample["memory", role] = memory.rss - memory.shared
        sample["fds", role] = process.num_fds()
    return sample


def has_grown(kind, early, late):
    return late > LIMITS[kind] if kind in LIMITS else late - early > TOLERANCE[kind]


def assert_level(early_samples, sample, timeout_s=TIMEOUT_S):
    """Wait until nothing exceeds its early level. A cleanup in progress ends, and a leak stays."""
    levels = {key: max(one.get(key, 0) for one in early_samples) for key in early_samples[-1]}
    # The peak would include tombstones that were not collected yet, and hide as many leaks.
    levels["objects", "cluster"] = min(one["objects", "cluster"] for one in early_samples)
    deadline = time.monotonic() + timeout_s
    while True:
        report = {key: (levels.get(key, 0), value) for key, value in sample().items()}
        grown = [key for key, values in report.items() if has_grown(key[0], *values)]
        if not grown or time.monotonic() > deadline:
            break
        time.sleep(0.1)
    for key, (early, late) in report.items():
        print(f"{key[0]} of {key[1]}: {early:,} -> {late:,}")
    assert not grown


def run_generation(shop, worker, outbox, batches, generation, chance):
    due = time.monotonic() + GENERATION_S * chance.uniform(0.8, 1.2)
    dies_with_lock, batch = generation % 3 == 0, next(batches)
    outbox.send(next(batches))
    with (
        Child(partial(shop.serve_until_killed, f"victim {batch}")) as victim,
        Child(partial(shop.serve_once, batch, dies_with_lock)) as recycled,
    ):
        assert victim.receive() == "serving"
        if generation % 4 == 1:
            with contextlib.suppress(dsm.NodeLostError):  # it has not restarted yet
                shop.cluster.faults.kill(NODES - 1)
        time.sleep(max(due - time.monotonic(), chance.uniform(0, 0.01)))
        victim.kill()
        assert victim.wait() == signal.SIGKILL
        assert recycled.wait() == (signal.SIGKILL if dies_with_lock else 0)
    assert worker.receive() == "served"


@pytest.mark.parametrize("leak", [{("objects", "cluster"): 150}, {("key locks", "cluster"): 130}])
def test_a_leak_is_not_level(leak):
    early = [{("objects", "cluster"): count} for count in (900, 100)]
    assert_level(early, lambda: early[1], 0)
    with pytest.raises(AssertionError):
        assert_level(early, lambda: early[1] | leak, 0)


@pytest.mark.long
@pytest.mark.timeout(SECONDS + 120)
def test_memory_and_descriptors_stay_level(name, caplog, tmp_path):
    pytest.importorskip("cachelib")
    pytest.importorskip("limits")
    caplog.set_level("ERROR", "dsm_native")  # pytest would retain the record of each kill
    samples, batches = [], itertools.count()
    seed = choose_seed()
    print("seed", seed)
    chance = random.Random(seed)
    inbox, outbox = multiprocessing.Pipe(False)
    cluster = dsm.open(name, nodes=NODES, stripes=64, detection="relaxed", faults=True)
    try:
        cluster.forget_dead_holders(after=REMEMBERED)
        shop = Shop(cluster)
        with inbox, outbox, Child(partial(shop.serve_forever, inbox)) as worker:
            end = time.monotonic() + SECONDS
            while len(samples) < PERIODS_MIN or time.monotonic() < end:
                for generation in range(GENERATIONS):
                    run_generation(shop, worker, outbox, batches, generation, chance)
                cluster.checkpoint(tmp_path / "checkpoint")
                shop.discard_leftovers()
                samples.append(take_sample(cluster, worker.pid))
                if len(samples) == 1:
                    print(*map(" of ".join, samples[0]), sep=", ")
                print(*samples[-1].values())
            early = samples[: max(1, len(samples) // 3)]
            assert_level(early, partial(take_sample, cluster, worker.pid))
        assert sum(shop.stock.values()) == next(batches) * REQUESTS
        assert cluster.check().clean
    finally:
        while not cluster.closed:
            cluster.close()
