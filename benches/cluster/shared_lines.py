"""Which calls scale on many cores: how often a cache line of shared memory changes its writer.

Two processes take turns, with one call each. The shared files are compared after every step, so the
count needs no clock and no further cores. It misses a store that is undone within a step. The locks
of the core are counted nevertheless, because each records its latest holder.
"""

import contextlib
import multiprocessing
import os
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np

import dsm_native
from benches.harness.rounds import Findings, Measurement
from benches.harness.targets import Target
from dsm_native import mp

LINE_BYTES = 64
SCALES_BELOW = 0.1  # changes of the hottest line per call
WARM_UP_CALLS = 20
KEYS = 1000
FEW_STRIPES = 16
INDEPENDENT = ("`get`", "`view`", "Cache hit", "Small `put`", "Cache overwrite", "Transaction")

Steps = Sequence[Callable[[int], object]]  # of one call; each receives the call's number


def read_ranges(path: str) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and contents of each part of a file that has memory."""
    with open(path, "rb", buffering=0) as file, contextlib.suppress(OSError):  # after the last
        end = 0
        while True:
            start = file.seek(end, os.SEEK_DATA)
            end = file.seek(start, os.SEEK_HOLE)
            yield start, os.pread(file.fileno(), end - start, start)


class LineWatch:
    """Finds the cache lines of some files that have changed."""

    def __init__(self, paths: list[str]) -> None:
        self.paths = paths
        self.pages: dict[tuple[str, int], bytes] = {}
        self.find_changed()

    def find_changed(self) -> list[tuple[str, int]]:
        changed, zeros = [], bytes(4096)
        for path in self.paths:
            for start, data in read_ranges(path):
                for at in range(0, len(data), len(zeros)):
                    old = self.pages.get((path, start + at), zeros)
                    if not data.startswith(old, at):
                        new = data[at : at + len(zeros)].ljust(len(zeros), b"\0")
                        self.pages[path, start + at] = new
                        differs = np.frombuffer(old, "u1") != np.frombuffer(new, "u1")
                        lines = np.flatnonzero(differs.reshape(-1, LINE_BYTES).any(axis=1))
                        changed += [(path, start + at + LINE_BYTES * int(i)) for i in lines]
        return changed


def serve(connection, steps: Steps) -> None:
    for step, number in iter(connection.recv, None):
        steps[step](number)
        connection.send(None)


def count_changes(
    paths: list[str], steps: Steps, calls: int, warm_up: int = WARM_UP_CALLS
) -> list[float]:
    """Return how often each line changes its writer per call, the hottest first."""
    context, connections = multiprocessing.get_context("fork"), []
    writers, changes = {}, Counter()
    with contextlib.ExitStack() as stack:
        for _ in range(2):
            ours, theirs = context.Pipe()
            process = context.Process(target=serve, args=(theirs, steps))
            process.start()
            theirs.close()
            stack.callback(process.join)
            stack.callback(ours.send, None)
            connections.append(ours)
        watch = LineWatch(paths)
        for number in range(warm_up + calls):
            writer = number % 2
            for step in range(len(steps)):
                connections[writer].send((step, number))
                connections[writer].recv()
                for line in watch.find_changed():
                    if writers.get(line, writer) != writer and number >= warm_up:
                        changes[line] += 1
                    writers[line] = writer
    return [count / calls for _, count in changes.most_common()]


def list_shared_files() -> list[str]:
    files = {os.path.realpath(link): str(link) for link in Path("/proc/self/fd").iterdir()}
    return [link for file, link in files.items() if file.startswith(("/dev/shm/", "/memfd:"))]


def count_all_lines(calls: int) -> float:
    """Return how many lines change their writer per small put, however rarely each one does.

    The cluster has few stripes, so that both processes have used all of them before the count.
    """
    keys = [f"key {number}" for number in range(10 * FEW_STRIPES)]
    with dsm_native.open(f"lines{os.getpid()}", None, 2, stripes=FEW_STRIPES) as cluster:
        region = cluster.default
        region.put_many(dict.fromkeys(keys, bytes(64)))

        def put(number: int) -> None:
            key = random.Random(number).choice(keys[number % 2 :: 2])
            region.put(key, b"%64d" % number)

        return sum(count_changes(list_shared_files(), [put], calls, warm_up=2 * calls))


def list_workloads(cluster: dsm_native.Cluster) -> dict[str, Steps]:
    """Return the steps by their label. Each call has its own key, unless the label says so."""
    small, large = cluster.region("small"), cluster.region("large")
    warm, growing = (cluster.cache(name, maxsize=100 * KEYS) for name in ("warm", "growing"))
    full, loading = cluster.cache("full", maxsize=KEYS), cluster.cache("loading", load=abs)
    sized = cluster.cache("sized", max_bytes=1 << 24)
    for mapping in (small, warm, full, sized):
        mapping.update(dict.fromkeys(range(KEYS), b"old"))
    large["viewed"] = bytes(8192)
    counter, lock, queue = cluster.counter("count"), cluster.lock("lock"), cluster.queue("queue")
    channel, fifo = cluster.channel("channel"), mp.Queue()
    grid = cluster.array("grid", (2, 1 << 16), "u1")

    def transfer(number: int) -> None:
        with small.transaction() as transaction:
            transaction[number] = transaction[KEYS - 1 - number] + b"."

    def write_block(number: int) -> None:
        with grid.writing(slice(number % 2, number % 2 + 1)) as rows:
            rows[0, 0] += 1

    return {
        "`get`": [small.get],
        "`view`": [lambda _: large.view("viewed")],
        "Cache hit": [warm.get],
        "Small `put`": [lambda number: small.put(number, b"new")],
        "Cache overwrite": [lambda number: warm.put(number, b"new")],
        "Transaction": [transfer],
        "Cache overwrite with `max_bytes`": [lambda number: sized.put(number, b"new")],
        "Cache overwrite with `max_bytes`, varied sizes": [
            lambda number: sized.put(number, bytes(100 + number * 37 % 800))
        ],
        "New key in a full cache": [lambda number: full.put(KEYS + number, b"new")],
        "New key in a cache with space": [lambda number: growing.put(number, b"new")],
        "Cache miss with `load=`": [loading.__getitem__],
        "`add` on one key": [lambda _: small.add("sum")],
        "`counter.add`": [lambda _: counter.add()],
        "One lock, acquired and released": [lambda _: lock.acquire(), lambda _: lock.release()],
        "`put` and `get` of one queue": [queue.put, lambda _: queue.get()],
        "`put` and `get` of one `mp.Queue`": [fifo.put, lambda _: fifo.get()],
        "`put` on one channel": [channel.put],
        "Write blocks on different rows of one array": [write_block],
        "Overwrite of 8 KiB": [lambda number: large.put(number % 4, bytes(8192))],
        "`put` of 5 to 12 KiB, varied sizes": [
            lambda number: large.put(number % 64, bytes(5120 + number * 997 % 7168))
        ],
        "`put` in a replicated region": [
            lambda number: cluster.region("feed", consistency="eventual").put(number, b"new")
        ],
    }


TARGETS = (
    Target(
        "lines_independent",
        "writer changes of the hottest cache line, worst call on independent small keys",
        SCALES_BELOW,
        None,
        "per call",
    ),
    Target(
        "lines_put",
        "all cache lines that change their writer, small `put` with 2 replicas",
        None,
        None,
        "per call",
    ),
)


def measure(quick: bool) -> Findings:
    calls, rows = 10 if quick else 200, {}
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # two nodes on any machine
    with dsm_native.open(f"lines{os.getpid()}", replication_factor=2) as cluster:
        workloads = list_workloads(cluster)
        paths = list_shared_files()
        for label, steps in workloads.items():
            rates = count_changes(paths, steps, calls)
            contended = sum(rate for rate in rates if rate >= SCALES_BELOW)
            rows[label] = {"hottest": max(rates, default=0.0), "contended": contended}
    worst = max(rows[label]["hottest"] for label in INDEPENDENT)
    lines = count_all_lines(calls)
    figures = {
        "lines_independent": Measurement(worst, worst, worst, 1),
        "lines_put": Measurement(lines, lines, lines, 1),
    }
    return Findings(figures, {"shared_lines": rows})
