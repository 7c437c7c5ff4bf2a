"""Several processes use one store at once, against LMDB and against a lock with a shared integer.

Each process runs the same number of operations. A round lasts from the first start to the last end,
and its figure is that time per operation of all processes. LMDB uses a transaction per operation,
because each read has to see the writes of the other processes.
"""

import multiprocessing
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from benches.harness.rounds import Findings, interleave, ratio
from benches.harness.targets import Target
from benches.harness.workload import Population, value_of
from benches.peers import OURS, PeerAbsentError, open_peer

PROCESSES = 4
WRITE_SHARES = {"reads": 0.0, "mix": 0.05, "writes": 1.0}
ROWS = {  # the workload and its peer
    "reads": ("read 64 bytes", "LMDB"),
    "mix": ("read and write Zipf keys, 95 to 5", "LMDB"),
    "writes": ("write 64 bytes", "LMDB"),
    "counter": ("increment one counter", "`multiprocessing.Lock` and `Value`"),
}


def use_region(region, operations: list) -> None:
    get, put, value = region.get, region.put, value_of()
    for key, writes in operations:
        if writes:
            put(key, value)
        else:
            get(key)


def use_lmdb(environment, operations: list) -> None:
    begin, value = environment.begin, value_of()
    for key, writes in operations:
        if writes:
            with begin(write=True) as transaction:
                transaction.put(key, value)
        else:
            with begin() as transaction:
                transaction.get(key)


def count_in_region(region, count: int) -> None:
    add = region.add
    for _ in range(count):
        add("counter", 1)


def count_under_lock(lock, counter, count: int) -> None:
    for _ in range(count):
        with lock:
            counter.value += 1


def work(pipe, seed: int, barrier, region, lock, counter, folder: str | None, count: int) -> None:
    """Run each requested loop together with the other workers, and report its start and end."""
    population = Population()
    population.random.seed(seed)
    loops: dict[tuple[str, str], Callable] = {
        ("counter", "ours"): partial(count_in_region, region, count),
        ("counter", "peer"): partial(count_under_lock, lock, counter, count),
    }
    if folder:
        from benches.peers.lmdb_store import open_environment

        environment, draw = open_environment(folder), population.random
        for row, share in WRITE_SHARES.items():
            uniform = draw.choices(range(len(population.texts)), k=count)
            keys = population.fresh(
                population.zipf_order(count) if row == "mix" else uniform, bytes
            )
            operations = [(key, draw.random() < share) for key in keys]
            loops[row, "ours"] = partial(use_region, region, operations)
            loops[row, "peer"] = partial(use_lmdb, environment, operations)
    for request in iter(pipe.recv, None):
        barrier.wait()
        started = time.monotonic_ns()
        loops[request]()
        pipe.send((started, time.monotonic_ns()))


def time_round(pipes: list, count: int, *request: str) -> tuple[float, float]:
    for pipe in pipes:
        pipe.send(request)
    starts, ends = zip(*(pipe.recv() for pipe in pipes), strict=True)
    return ((max(ends) - min(starts)) / (count * len(pipes)),) * 2


TARGETS = tuple(
    Target(f"processes_{row}", f"{PROCESSES} processes {what} / {peer}", None, None)
    for row, (what, peer) in ROWS.items()
)


def measure(quick: bool) -> Findings:
    rounds, count = (2, 500) if quick else (7, 20_000)
    found, keys, pipes = Findings(), Population().encoded, []
    context = multiprocessing.get_context("spawn")
    with open_peer(OURS) as ours, ExitStack() as opened:
        ours.load(keys, value_of())
        try:
            lmdb = opened.enter_context(open_peer("py-lmdb"))
        except PeerAbsentError as reason:
            folder = None
            found.unmeasured = {f"processes_{row}": f"py-lmdb: {reason}" for row in WRITE_SHARES}
        else:
            lmdb.load(keys, value_of())
            folder = lmdb.folder
        counter = context.Value("q", lock=False)
        shared = context.Barrier(PROCESSES), ours.region, context.Lock(), counter, folder, count
        for seed in range(PROCESSES):
            pipe, theirs = context.Pipe()
            worker = context.Process(target=work, args=(theirs, seed, *shared))
            worker.start()
            theirs.close()
            opened.callback(worker.join)
            opened.callback(worker.kill)
            pipes.append(pipe)
        for row in ROWS if folder else ["counter"]:
            sides = {
                side: partial(time_round, pipes, count, row, side) for side in ("ours", "peer")
            }
            taken = found.raw[f"processes_{row}"] = interleave(sides, rounds)
            found.figures[f"processes_{row}"] = ratio(taken["ours"], taken["peer"])
        assert ours.region["counter"] == counter.value
    return found
