"""A snapshot of a region beside a busy writer, against a read transaction of LMDB into a dict.

Each store has a writer process that changes two keys in one transaction, as fast as it can. Only
the writer of the store that is being read works. LMDB stores bytes, so it converts nothing in the
first row. In the second, both sides return `str` keys and `int` values.
"""

import contextlib
import multiprocessing
import random
import statistics
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import dsm_native
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, interleave, ratio
from benches.harness.targets import Target
from benches.peers import PeerAbsentError, open_peer

TARGETS = (
    Target("snapshot_lmdb", "snapshot of 100,000 small `bytes` beside a writer / LMDB", 1.5, 0.7),
    Target("snapshot_typed_lmdb", "snapshot of 100,000 `int` under `str` keys / LMDB", 1.5, 0.7),
)
COMPARISONS = (
    Comparison(
        "Snapshot of 100,000 values beside a writer", "snapshot_lmdb", "ours", {"lmdb": "LMDB"}
    ),
)
CONTEXT = multiprocessing.get_context("spawn")  # LMDB's environments must not cross a fork


def write_region(region: dsm_native.Region, items: list[tuple]) -> Iterator[None]:
    while True:
        with region.transaction() as transaction:
            transaction.update(random.choices(items, k=2))
        yield


def write_lmdb(folder: str, items: list[tuple]) -> Iterator[None]:
    from benches.peers.lmdb_store import open_environment

    environment = open_environment(folder)
    while True:
        with environment.begin(write=True) as transaction:
            for key, value in random.choices(items, k=2):
                transaction.put(key, value)
        yield


def write_on_request(write: Callable[[], Iterator[None]], control: Any) -> None:
    """Write from each message until the next, and confirm both."""
    steps = write()
    while True:
        control.send(control.recv())
        while not control.poll():
            for _ in range(100):
                next(steps)
        control.send(control.recv())


@contextlib.contextmanager
def beside_writer(read: Callable[[], dict], write: Callable, expected: dict) -> Iterator[Callable]:
    """Yield a contender that times `read` while another process writes."""
    control, theirs = CONTEXT.Pipe()
    writer = CONTEXT.Process(target=write_on_request, args=(write, theirs))
    writer.start()
    theirs.close()

    def toggle_writer() -> None:
        control.send(None)
        control.recv()

    def run() -> tuple[int, int]:
        toggle_writer()
        started = time.perf_counter_ns()
        items = read()
        taken = time.perf_counter_ns() - started
        toggle_writer()
        assert items == expected
        return taken, taken

    try:
        yield run
    finally:
        writer.kill()
        writer.join()


def read_bytes(environment: Any) -> dict:
    with environment.begin() as transaction:
        return dict(transaction.cursor())


def read_typed(environment: Any) -> dict:
    with environment.begin() as transaction:
        return {key.decode(): int(value) for key, value in transaction.cursor()}


def compare(found: Findings, row: str, items: dict, read: Callable, peer: Any, rounds: int) -> None:
    pairs = [
        (f"account:{number}".encode(), b"%d" % (1000 + number)) for number in range(len(items))
    ]
    with peer.environment.begin(write=True) as transaction:
        transaction.cursor().putmulti(pairs)
    with dsm_native.Cluster(nodes=2) as cluster:
        region = cluster.region("bank")
        region.put_many(items)
        writers = (
            partial(write_region, region, [*items.items()]),
            partial(write_lmdb, peer.folder, pairs),
        )
        with (
            beside_writer(region.snapshot, writers[0], items) as ours,
            beside_writer(partial(read, peer.environment), writers[1], items) as theirs,
        ):
            taken = found.raw[row] = interleave({"ours": ours, "lmdb": theirs}, rounds)
    medians = [statistics.median(taken[side]) / 1e6 for side in ("ours", "lmdb")]
    note = "{:.1f} ms against {:.1f} ms".format(*medians)
    found.figures[row] = ratio(taken["ours"], taken["lmdb"], note)


def measure(quick: bool) -> Findings:
    found = Findings()
    typed = {f"account:{number}": 1000 + number for number in range(2_000 if quick else 100_000)}
    plain = {key.encode(): b"%d" % value for key, value in typed.items()}
    rows = ("snapshot_lmdb", plain, read_bytes), ("snapshot_typed_lmdb", typed, read_typed)
    for row, items, read in rows:
        try:
            with open_peer("py-lmdb") as peer:
                compare(found, row, items, read, peer, rounds=2 if quick else 15)
        except PeerAbsentError as error:
            found.unmeasured[row] = str(error)
    return found
