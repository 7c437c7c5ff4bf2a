"""Listings, prefixes, snapshots, key locks and array rows, each against its peer within one run."""

import itertools
import multiprocessing
import statistics
import time
from collections.abc import Callable

import numpy as np

import dsm_native
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, interleave, one_round, ratio
from benches.harness.targets import Target
from benches.peers import PeerAbsentError, open_peer
from benches.regions import _snapshots

SMALL_KEYS = 100
PREFIX, PREFIX_KEYS = "user:7:", 20
REDIS_SCAN_COUNT = (
    1000  # keys per round trip; with the default of 10, Redis is several times slower
)
REDIS_LOAD_KEYS = 10_000
CALLS = 2_000


def repeated(call: Callable[[], object], count: int) -> Callable:
    def loop() -> None:
        for _ in range(count):
            call()

    return one_round(tuple, loop, count)


def timed_once(call: Callable[[], object]) -> Callable:
    """Adapt a call that is too slow to be repeated within a round."""

    def run() -> tuple[int, int]:
        started = time.perf_counter_ns()
        call()
        return (time.perf_counter_ns() - started,) * 2

    return run


def compare(found: Findings, name: str, ours: Callable, peer: Callable, rounds: int) -> None:
    taken = found.raw[name] = interleave({"ours": ours, "peer": peer}, rounds)
    medians = [statistics.median(taken[side]) / 1000 for side in ("ours", "peer")]
    note = "{:,.2f} µs against {:,.2f} µs".format(*medians)
    found.figures[name] = ratio(taken["ours"], taken["peer"], note)


def listings(found: Findings, rounds: int, objects: int) -> None:
    small = {f"key {number}": number for number in range(SMALL_KEYS)}
    with dsm_native.Cluster(nodes=2) as crowded, dsm_native.Cluster(nodes=2) as alone:
        crowded.region("large").put_many((f"key {number}", number) for number in range(objects))
        regions = [cluster.region("small") for cluster in (crowded, alone)]
        caches = [cluster.cache("cache", maxsize=10 * SMALL_KEYS) for cluster in (crowded, alone)]
        for name, mappings, listing in (
            ("list_keys_beside", regions, list),
            ("list_items_beside", regions, lambda region: list(region.items())),
            ("list_cache_beside", caches, list),
        ):
            contenders = []
            for mapping in mappings:
                mapping.put_many(small)
                assert len(listing(mapping)) == SMALL_KEYS
                contenders.append(repeated(lambda m=mapping, call=listing: call(m), 10))
            compare(found, name, *contenders, rounds)


def scan_redis(redis, keys: list[str]) -> Callable:
    for first in range(0, len(keys), REDIS_LOAD_KEYS):
        redis.client.mset(dict.fromkeys(keys[first : first + REDIS_LOAD_KEYS], b"value"))

    def scan() -> None:
        assert len(set(redis.client.scan_iter(PREFIX + "*", REDIS_SCAN_COUNT))) == PREFIX_KEYS

    return timed_once(scan)


def scan_lmdb(lmdb, keys: list[str]) -> Callable:
    lmdb.load(map(str.encode, keys), b"value")
    prefix = PREFIX.encode()

    def scan() -> None:
        with lmdb.environment.begin() as transaction:
            cursor = transaction.cursor()
            cursor.set_range(prefix)
            following = cursor.iternext(values=False)
            matches = itertools.takewhile(lambda key: key.startswith(prefix), following)
            assert len(list(matches)) == PREFIX_KEYS

    return repeated(scan, 10)


def prefixes(found: Findings, cluster: dsm_native.Cluster, rounds: int, objects: int) -> None:
    keys = [f"user:{number // PREFIX_KEYS}:{number % PREFIX_KEYS}" for number in range(objects)]
    region = cluster.region("prefixes")
    region.put_many(dict.fromkeys(keys, b"value"))

    def ours() -> None:
        assert len(list(region.keys(prefix=PREFIX))) == PREFIX_KEYS

    for row, name, prepare in (
        ("prefix_redis", "Redis, unix socket", scan_redis),
        ("prefix_lmdb", "py-lmdb", scan_lmdb),
    ):
        try:
            with open_peer(name) as peer:
                compare(found, row, repeated(ours, 1), prepare(peer, keys), min(rounds, 5))
        except PeerAbsentError as reason:
            found.unmeasured[row] = f"{name}: {reason}"


def key_locks(found: Findings, cluster: dsm_native.Cluster, rounds: int) -> None:
    region, lock, value = (
        cluster.region("locked"),
        multiprocessing.Lock(),
        multiprocessing.Value("q", lock=False),
    )
    region["count"] = 0

    def ours() -> None:
        with region.lock("count"):
            region["count"] += 1

    def peer() -> None:
        with lock:
            value.value += 1

    compare(found, "key_lock_value", repeated(ours, CALLS), repeated(peer, CALLS), rounds)


def array_rows(found: Findings, cluster: dsm_native.Cluster, rounds: int, width: int) -> None:
    shape, lock = (10_000, width), multiprocessing.Lock()
    array = cluster.array(f"rows of {width}", shape, "f4")
    shared = np.frombuffer(multiprocessing.RawArray("f", array.size), "f4").reshape(shape)
    random = np.random.default_rng(0)

    def make_rows() -> list:
        indexes = random.integers(shape[0], size=CALLS).tolist()
        return [list(zip(indexes, random.random((CALLS, shape[1]), "f4"), strict=True))]

    def ours(rows: list) -> None:
        for index, row in rows:
            with array.writing(index) as block:
                block[...] = row

    def peer(rows: list) -> None:
        for index, row in rows:
            with lock:
                shared[index] = row

    contenders = (one_round(make_rows, loop, CALLS) for loop in (ours, peer))
    compare(found, f"array_row_{width}", *contenders, rounds)


def calls(rounds: int, objects: int) -> Findings:
    found = Findings()
    listings(found, rounds, objects)
    with dsm_native.Cluster(nodes=2) as cluster:
        key_locks(found, cluster, rounds)
        for width in 24, 128:
            array_rows(found, cluster, rounds, width)
        prefixes(found, cluster, rounds, objects // 2)
    return found


TARGETS = (
    *_snapshots.TARGETS,
    Target("list_keys_beside", "list 100 keys beside a region of 1,000,000 / alone", 3.0, 1.2),
    Target("list_items_beside", "list 100 items beside a region of 1,000,000 / alone", 3.0, 1.2),
    Target(
        "list_cache_beside", "list a cache of 100 beside a region of 1,000,000 / alone", 3.0, 1.2
    ),
    Target("prefix_lmdb", "20 keys with a prefix among 500,000 / py-lmdb cursor", None, None),
    Target("prefix_redis", "20 keys with a prefix among 500,000 / Redis SCAN MATCH", 0.15, 0.05),
    Target(
        "key_lock_value", "lock a key, change it, unlock / multiprocessing.Lock and Value", 2.5, 1.0
    ),
    Target("array_row_24", "atomic write of a row of 24 / multiprocessing.Lock, numpy", 2.0, 1.0),
    Target("array_row_128", "atomic write of a row of 128 / multiprocessing.Lock, numpy", 2.0, 1.0),
)
COMPARISONS = (
    *_snapshots.COMPARISONS,
    Comparison(
        "Lock a key, change it, unlock",
        "key_lock_value",
        "ours",
        {"peer": "`multiprocessing.Lock` and `Value`"},
    ),
    Comparison(
        "Atomic write of one array row",
        "array_row_128",
        "ours",
        {"peer": "`multiprocessing.Lock` and numpy"},
    ),
    Comparison(
        "Atomic write of an array row of 24 numbers",
        "array_row_24",
        "ours",
        {"peer": "`multiprocessing.Lock` and numpy"},
    ),
    Comparison(
        "Listing 20 of 500,000 keys by prefix",
        "prefix_lmdb",
        "ours",
        {"peer": "LMDB"},
    ),
)


def measure(quick: bool) -> Findings:
    found = calls(rounds=3, objects=20_000) if quick else calls(rounds=20, objects=1_000_000)
    found.merge(_snapshots.measure(quick))
    return found
