"""Makes every kind of call in a store that a cache keeps full, and compares it with a model.

Other processes put values of drifting sizes into the cache and are killed at random. No call may
fail, and nothing but clean cache entries may be lost. test_full_store.py runs this in 64 MiB.
"""

import collections
import itertools
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
import warnings

import dsm_native as dsm
from dsm_native._store.cache.batches import put_batch, read_batch

PAGE_SIZES = [60, 400, 1500, 3500, 12_000, 70_000, 300_000]
KEPT_SIZES = [8, 100, 1000, 5000, 40_000]
KEPT_KEYS = 60
WRITERS = 2


def page_of(key, size):
    """Every value starts with its key and ends with its size, so a misplaced byte shows."""
    return f"{key}:".encode().ljust(size - 8, b".") + b"%8d" % size


def write_pages(name, seed):
    warnings.simplefilter("ignore", RuntimeWarning)
    draw, parent = random.Random(seed), os.getppid()
    pages = dsm.attach(name).cache("pages")
    print(flush=True)
    while os.getppid() == parent:
        size = draw.choice(PAGE_SIZES)
        for _ in range(2_000_000 // (size + 200)):
            key, other = draw.randrange(10**6), draw.randrange(1000)
            pages[key] = page_of(key, draw.randint(size // 2, size))
            found = pages.get(other)
            assert found is None or found == page_of(other, len(found))


def kill_writers(name, seed, stop, outcomes):
    draw, writers = random.Random(seed), []
    try:
        for number in itertools.count(1000 * seed):
            command = [sys.executable, __file__, name, str(number)]
            writers.append(subprocess.Popen(command, stdout=subprocess.PIPE))
            writers[-1].stdout.readline()
            if stop.wait(draw.uniform(0, 0.3)):
                return
            if len(writers) == WRITERS:
                with writers.pop(draw.randrange(WRITERS)) as writer:
                    writer.kill()
                outcomes.append(writer.returncode)
    finally:
        for writer in writers:
            with writer:
                writer.kill()


class Calls:
    """Each public method is one kind of call. `models` has what the stores must hold."""

    def __init__(self, cluster, draw):
        self.cluster, self.draw, self.names = cluster, draw, map(str, itertools.count())
        self.pages = cluster.cache("pages", maxsize=10**9)  # so that it fills the store
        self.models = collections.defaultdict(dict)
        self.stores = {}

    def _write(self, name, open_store, sizes=KEPT_SIZES):
        """Stores are opened at their first use, when the store is already full."""
        if name not in self.stores:
            self.stores[name] = open_store(name)
        key, value = self.draw.randrange(KEPT_KEYS), self.draw.randbytes(self.draw.choice(sizes))
        self.stores[name][key] = self.models[name][key] = value

    def region_puts(self):
        for _ in range(20):
            self._write("plain", self.cluster.region)

    def large_put(self):
        value, region = self.draw.randbytes(self.draw.randint(1, 6) << 20), self.cluster.default
        region["large"] = value
        assert region.pop("large") == value

    def replicated_put(self):
        self._write("causal", lambda name: self.cluster.region(name, consistency="causal"))

    def expiring_put(self):
        self._write("logins", lambda name: self.cluster.region(name, ttl=10**6))

    def dirty_put(self):
        """The entries are saved to a store that forgets them, so a lost one stays lost."""
        options = {"store": {}, "write": "back", "flush_delay": 10**6}
        self._write("dirty", lambda name: self.cluster.cache(name, **options))

    def transaction(self):
        values = {f"part {number}": self.draw.randbytes(30_000) for number in range(8)}
        with self.cluster.transaction() as transaction:
            for key, value in values.items():
                transaction[key] = value
        assert {key: self.cluster.default.pop(key) for key in values} == values

    def counters(self):
        name = next(self.names)
        assert self.cluster.default.add(name) == self.pages.add(f"counter {name}") == 1
        del self.cluster.default[name]

    def lock(self):
        with self.cluster.lock(next(self.names)), self.cluster.default.lock(next(self.names)):
            self.cluster.event(next(self.names)).clear()

    def queue(self):
        queue, item = self.cluster.queue(next(self.names)), self.draw.randbytes(200)
        for _ in range(300):
            queue.put(item)
        assert [queue.get() for _ in range(300)] == 300 * [item]

    def array(self):
        array = self.cluster.array(next(self.names), self.draw.randint(1, 4) << 20, "u1")
        array.fill(7)
        assert array.snapshot(slice(-1, None)) == 7
        array.delete()

    def batch(self):
        items = {f"batch {number}": self.draw.randbytes(5000) for number in range(40)}
        put_batch(self.pages, items)
        assert read_batch(self.pages, list(items)).items() <= items.items()

    def task(self):
        assert self.cluster.submit(bytes, 300_000).result() == bytes(300_000)

    def checkpoint(self):
        with tempfile.TemporaryDirectory() as directory:
            self.cluster.checkpoint(directory)

    def _verify(self):
        for name, model in self.models.items():
            assert {key: self.stores[name].get(key) for key in model} == model, name


def fill(pages, size):
    keys = itertools.count(10**6)
    while pages.cache_info().currsize == (first := next(keys)) - 10**6:
        pages[first] = page_of(first, size)


def run(seed, seconds):
    """Makes each call at least twice, then restores a checkpoint where it was taken."""
    warnings.filterwarnings("ignore", ".*did not store")
    draw, stop, outcomes = random.Random(seed), threading.Event(), []
    kinds = [name for name in vars(Calls) if not name.startswith("_")]
    with tempfile.TemporaryDirectory() as directory:
        with dsm.Cluster(1 + seed % 2) as cluster:
            calls = Calls(cluster, draw)
            fill(calls.pages, 3000)
            killer = threading.Thread(
                target=kill_writers, args=(cluster.name, seed, stop, outcomes)
            )
            killer.start()
            try:
                end, rounds = time.monotonic() + seconds, 0
                while rounds < 2 or len(outcomes) < 2 or time.monotonic() < end:
                    assert killer.is_alive()
                    for kind in draw.sample(kinds, len(kinds)):
                        getattr(calls, kind)()
                    calls._verify()
                    rounds += 1
            finally:
                stop.set()
                killer.join()
            assert set(outcomes) == {-signal.SIGKILL}, "a writer failed"
            assert cluster.check().clean
            assert calls.stores["dirty"]._dirty_count() == len(calls.models["dirty"])
            assert all(page == page_of(key, len(page)) for key, page in pages_of(calls.pages))
            cluster.checkpoint(directory)
        with dsm.restore(directory) as cluster:
            assert dict(cluster.region("plain")) == calls.models["plain"]
            assert dict(cluster.region("logins")) == calls.models["logins"]
            saved = {}
            assert not cluster.cache("dirty", store=saved, write="back").flush()
            assert saved == calls.models["dirty"]
    print(f"{rounds} rounds, {len(outcomes)} kills")


def pages_of(cache):
    return (item for item in cache.items() if isinstance(item[0], int))


if __name__ == "__main__":
    write_pages(sys.argv[1], int(sys.argv[2]))
