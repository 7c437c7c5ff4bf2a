"""Workloads that use large amounts of memory for the first time, each with its peer.

A workload is a context manager that yields two functions, ours and the peer's. Each does one round
and returns its seconds. Clusters have two nodes and two replicas.
"""

import multiprocessing
import pickle
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path
from typing import NamedTuple

import numpy as np

import dsm_native
from benches.harness.rounds import Findings, ratio
from benches.peers import PeerAbsentError, open_peer

SIZE, QUICK_SIZE = 512_000_000, 4_000_000
ROUNDS = 5
FRAME = (1080, 1920, 3)
SLOTS = 4
FORK = multiprocessing.get_context("fork")
Contenders = Iterator[tuple[Callable[[], float], Callable[[], float]]]


def timed(*steps: Callable) -> float:
    started = time.perf_counter()
    for step in steps:
        step()
    return time.perf_counter() - started


@contextmanager
def shared_memory(size: int) -> Iterator[SharedMemory]:
    with closing(SharedMemory(create=True, size=size)) as memory:
        memory.unlink()
        yield memory


def fill_shared_memory(data: np.ndarray) -> None:
    with shared_memory(data.nbytes) as memory:
        np.ndarray(data.shape, data.dtype, memory.buf)[:] = data


def in_new_cluster(work: Callable, *, freeing: bool) -> float:
    with dsm_native.Cluster(2) as cluster:
        return timed(lambda: work(cluster)) + (timed(cluster.close) if freeing else 0)


@contextmanager
def first_put(data: np.ndarray) -> Contenders:
    yield (
        lambda: in_new_cluster(lambda cluster: cluster.default.put("data", data), freeing=True),
        lambda: timed(lambda: fill_shared_memory(data)),
    )


@contextmanager
def first_put_and_ray(data: np.ndarray) -> Contenders:
    """Ray retains its objects, so that it too gets new memory. Neither side frees any."""
    size = (ROUNDS + 2) * data.nbytes + (100 << 20)
    with closing(open_peer("Ray object store", store_bytes=size)) as ray:
        yield (
            lambda: in_new_cluster(
                lambda cluster: cluster.default.put("data", data), freeing=False
            ),
            lambda: timed(lambda: ray.put_each([object()], data)),
        )


@contextmanager
def named_array(data: np.ndarray) -> Contenders:
    def fill(cluster: dsm_native.Cluster) -> None:
        cluster.array("data", data.shape).copy_from(data)

    yield (
        lambda: in_new_cluster(fill, freeing=True),
        lambda: timed(lambda: fill_shared_memory(data)),
    )


@contextmanager
def share(data: np.ndarray) -> Contenders:
    yield (
        lambda: timed(lambda: dsm_native.share(data)),
        lambda: timed(lambda: fill_shared_memory(data)),
    )


@contextmanager
def holding(data: np.ndarray) -> Iterator[dsm_native.Cluster]:
    with dsm_native.Cluster(2) as cluster:
        cluster["data"] = data
        cluster.check()  # computes the checksum, which every get then verifies
        yield cluster


@contextmanager
def get(data: np.ndarray) -> Contenders:
    half = data[: len(data) // 2]
    with holding(half) as cluster:
        yield lambda: timed(lambda: cluster["data"]), lambda: timed(half.copy)


def in_new_process(work: Callable) -> float:
    seconds = FORK.RawValue("d")
    process = FORK.Process(target=lambda: setattr(seconds, "value", timed(work)))
    process.start()
    process.join()
    assert process.exitcode == 0
    return seconds.value


@contextmanager
def view(data: np.ndarray) -> Contenders:
    with holding(data) as cluster:
        yield (
            lambda: in_new_process(lambda: cluster.default.view("data").sum()),
            lambda: in_new_process(data.sum),
        )


@contextmanager
def restore(data: np.ndarray) -> Contenders:
    def ours() -> float:
        with ExitStack() as stack:
            return timed(lambda: stack.enter_context(dsm_native.restore(Path(folder, "saved"))))

    def peer() -> float:
        loaded = []
        with Path(folder, "pickle").open("rb") as file:
            return timed(lambda: loaded.append(pickle.load(file)))

    with tempfile.TemporaryDirectory() as folder:
        with holding(data) as cluster:
            cluster.checkpoint(Path(folder, "saved"))
        with Path(folder, "pickle").open("wb") as file:
            pickle.dump(data, file, 5)
        yield ours, peer


def stream(send: Callable, receive: Callable, count: int) -> float:
    """Return the seconds per frame from a new process to this one."""
    producer = FORK.Process(target=lambda: [send(number) for number in range(count)])
    started = time.perf_counter()
    producer.start()
    for number in range(count):
        assert receive(number).shape == FRAME
    seconds = time.perf_counter() - started
    producer.join()
    return seconds / count


@contextmanager
def frames(data: np.ndarray, replicas: int | None = None) -> Contenders:
    frame = np.ones(FRAME, "u1")
    count = 4 * data.nbytes // frame.nbytes

    def ours() -> float:
        with dsm_native.Cluster(2) as cluster:
            queue = cluster.queue("frames", maxsize=SLOTS, replication_factor=replicas)
            return stream(lambda _: queue.put(frame), lambda _: queue.get(), count)

    def peer() -> float:
        free, filled = FORK.Semaphore(SLOTS), FORK.Semaphore(0)

        def slot(number: int) -> np.ndarray:
            return np.ndarray(FRAME, "u1", memory.buf, number % SLOTS * frame.nbytes)

        def send(number: int) -> None:
            free.acquire()
            slot(number)[:] = frame
            filled.release()

        def receive(number: int) -> np.ndarray:
            filled.acquire()
            copy = slot(number).copy()
            free.release()
            return copy

        with shared_memory(SLOTS * frame.nbytes) as memory:
            return stream(send, receive, count)

    yield ours, peer


def unreplicated_frames(data: np.ndarray) -> AbstractContextManager:
    return frames(data, replicas=1)


def insertions(numbers: Iterable[int]) -> Contenders:
    items = [(b"key:%07d" % number, b"%64d" % number) for number in numbers]

    def peer() -> float:
        with closing(open_peer("py-lmdb")) as store:
            transaction = store.environment.begin(write=True)
            return timed(lambda: transaction.cursor().putmulti(items), transaction.commit)

    yield (
        lambda: in_new_cluster(lambda cluster: cluster.default.put_many(items), freeing=False),
        peer,
    )


@contextmanager
def new_keys(data: np.ndarray) -> Contenders:
    yield from insertions(np.random.default_rng(1).permutation(data.nbytes // 512).tolist())


@contextmanager
def sorted_keys(data: np.ndarray) -> Contenders:
    """The best case of a B-tree. The order makes no difference to a hash table."""
    yield from insertions(range(data.nbytes // 512))


class Row(NamedTuple):
    workload: Callable
    what: str
    peer: str
    must: float | None
    aim: float | None

    def name(self, prefix: str) -> str:
        return f"{prefix}_{self.workload.__name__}"


ROWS = (
    Row(first_put, "First `put` of 512 MB, and freeing it", "`SharedMemory`", 0.7, 0.35),
    Row(named_array, "Create, fill and free a named array of 512 MB", "`SharedMemory`", 0.7, 0.35),
    Row(share, "`dsm.share` of 512 MB, and freeing it", "`SharedMemory`", 0.3, 0.15),
    Row(get, "`get` of 256 MB", "`ndarray.copy`", 1.3, 1.05),
    Row(view, "A new process sums a view of 512 MB", "An inherited array", 1.3, 1.05),
    Row(restore, "Restore 512 MB", "`pickle.load`", 1.2, 0.5),
    Row(frames, "A full-HD frame through a queue", "A ring of `SharedMemory`", 2, 1.2),
    Row(
        unreplicated_frames,
        "A full-HD frame through a queue with one replica",
        "A ring of `SharedMemory`",
        1.35,
        1.1,
    ),
    Row(new_keys, "`put_many` of a million new keys in random order", "LMDB", 1, 0.6),
)
SORTED_ROW = Row(sorted_keys, "`put_many` of a million new keys in sorted order", "LMDB", None, 1)
RAY_ROW = Row(first_put_and_ray, "First `put` of 512 MB", "Ray", None, 1)


def measure_rows(
    rows: tuple[Row, ...], prefix: str, quick: bool, prepare: Callable[[], object] | None = None
) -> Findings:
    """Call `prepare` before each round of either side. The first round is dropped."""

    def run(side: Callable[[], float]) -> float:
        if prepare and not quick:
            prepare()
        return side()

    found, data = Findings(), np.arange((QUICK_SIZE if quick else SIZE) // 8, dtype=float)
    for row in rows:
        name = row.name(prefix)
        try:
            with row.workload(data) as (run_ours, run_peer):
                rounds = [(run(run_ours), run(run_peer)) for _ in range(2 if quick else 1 + ROUNDS)]
        except PeerAbsentError as error:
            found.unmeasured[name] = str(error)
            continue
        ours, peer = map(list, zip(*rounds[-ROUNDS:], strict=True))
        found.raw[name] = {"ours": ours, "peer": peer}
        found.figures[name] = ratio(ours, peer)
    return found
