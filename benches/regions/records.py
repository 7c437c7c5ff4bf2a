"""Records, bulk loads, iteration and memory per value, against LMDB and Redis.

Our regions have the default settings, except that memory is measured with one replica. A record is
a dict that pickles to about 300 bytes. LMDB is set up as in `peers/lmdb_store.py`.
"""

import pickle
import random
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial

from benches.harness.rounds import Findings, Measurement, interleave, ratio
from benches.harness.targets import Target
from benches.harness.workload import KEY_COUNT, Population, batches, value_of
from benches.peers import OURS, Peer, PeerAbsentError, open_peer
from benches.regions.basic_calls import asking, compare, writing
from benches.regions.memory import backed_bytes

BULK_VALUE_BYTES = 100
MEMORY_VALUE_BYTES = 1_100
RECORD = {
    "id": 1_048_577,
    "name": "Account holder 1048577",
    "email": "holder.1048577@example.org",
    "active": True,
    "balance": 1204.75,
    "created": 1_700_000_000,
    "roles": ["reader", "writer", "billing"],
    "address": {"street": "221 Long Example Road", "city": "Springfield", "zip": "49007"},
    "note": None,
}


def put_pickled(lmdb: Peer, keys: Iterable[bytes], value: object) -> None:
    begin, dumps = lmdb.environment.begin, pickle.dumps
    for key in keys:
        with begin(write=True) as transaction:
            transaction.put(key, dumps(value, 5))


def get_pickled(lmdb: Peer, keys: Iterable[bytes]) -> None:
    begin, loads = lmdb.environment.begin, pickle.loads
    for key in keys:
        with begin() as transaction:
            loads(transaction.get(key))


def single_records(population: Population, rounds: int) -> Findings:
    """`put` and `get` of a record under existing keys."""
    with open_peer("py-lmdb") as lmdb, open_peer(OURS) as ours:
        ours.load(population.texts, RECORD)
        put_pickled(lmdb, population.encoded, RECORD)
        contenders = {
            "put dsm": writing(population, ours.put_each, RECORD),
            "put lmdb": writing(population, partial(put_pickled, lmdb), RECORD, bytes),
            "get dsm": asking(population, ours.get_each),
            "get lmdb": asking(population, partial(get_pickled, lmdb), bytes),
        }
        taken = interleave(contenders, rounds)
    found = Findings(raw={"ns_per_record": taken})
    for call in ("put", "get"):
        compare(found, taken, f"record_{call}_lmdb", f"{call} dsm", f"{call} lmdb", "")
    return found


def time_per_item(action: Callable[[], object], count: int) -> float:
    started = time.perf_counter_ns()
    action()
    return (time.perf_counter_ns() - started) / count


def load_ours(items: list[tuple[bytes, bytes]]) -> tuple[float, float]:
    """Return the nanoseconds per item of a load into an empty store, and of a pass over it."""
    with open_peer(OURS) as ours:
        load = time_per_item(lambda: ours.region.put_many(items), len(items))
        return load, time_per_item(lambda: deque(ours.region.items(), 0), len(items))


def load_lmdb(items: list[tuple[bytes, bytes]]) -> tuple[float, float]:
    def put_all() -> None:
        with lmdb.environment.begin(write=True) as transaction:
            transaction.cursor().putmulti(items)

    with open_peer("py-lmdb") as lmdb:
        load = time_per_item(put_all, len(items))
        with lmdb.environment.begin() as transaction:
            return load, time_per_item(lambda: deque(transaction.cursor(), 0), len(items))


def bulk(count: int, rounds: int) -> Findings:
    """`put_many` of new keys in random order, and `items()` over them."""
    value = value_of(BULK_VALUE_BYTES)
    items = [(b"key%d" % number, value) for number in range(count)]
    random.Random(1).shuffle(items)
    taken: dict[str, list] = {
        "put_new dsm": [],
        "items dsm": [],
        "put_new lmdb": [],
        "items lmdb": [],
    }
    contenders = [("lmdb", load_lmdb), ("dsm", load_ours)]
    for _ in range(rounds):
        for name, load in contenders:
            for row, figure in zip(("put_new", "items"), load(items), strict=True):
                taken[f"{row} {name}"].append(figure)
        contenders.reverse()
    found = Findings(raw={"ns_per_bulk_item": taken})
    note = f"{count:,} values of {BULK_VALUE_BYTES} bytes"
    for row in ("put_new", "items"):
        found.figures[f"{row}_lmdb"] = ratio(taken[f"{row} dsm"], taken[f"{row} lmdb"], note)
    return found


def memory_per_value(count: int, length: int = MEMORY_VALUE_BYTES) -> Findings:
    """The growth of `/dev/shm` against that of Redis's `used_memory`, without its free space."""
    value = value_of(length)
    with ExitStack() as opened:
        redis = opened.enter_context(open_peer("Redis, unix socket"))
        ours = opened.enter_context(open_peer(OURS, replication_factor=1))
        before = backed_bytes(), redis.client.info("memory")["used_memory"]
        for keys in batches([f"key{number}" for number in range(count)]):
            ours.load(keys, value)
            redis.load(keys, value)
        raw = {
            "dsm": (backed_bytes() - before[0]) / count,
            "redis": (redis.client.info("memory")["used_memory"] - before[1]) / count,
        }
    share = raw["dsm"] / raw["redis"]
    note = f"{count:,} values: {raw['dsm']:,.0f} B against {raw['redis']:,.0f} B"
    figure = Measurement(share, share, share, 1, note)
    return Findings({"memory_redis": figure}, {"bytes_per_value": raw})


def records(keys: int, rounds: int, objects: int) -> Findings:
    """Measure all rows of this file. `objects` is the size of the bulk load."""
    parts = {
        ("record_put_lmdb", "record_get_lmdb"): lambda: single_records(Population(keys), rounds),
        ("put_new_lmdb", "items_lmdb"): lambda: bulk(objects, max(2, rounds // 4)),
        ("memory_redis",): lambda: memory_per_value(objects // 10),
    }
    found = Findings()
    for rows, measure in parts.items():
        try:
            found.merge(measure())
        except PeerAbsentError as reason:
            peer = "py-lmdb" if rows[0].endswith("lmdb") else "Redis"
            found.unmeasured |= dict.fromkeys(rows, f"{peer}: {reason}")
    return found


TARGETS = (
    Target("record_put_lmdb", "put of a 300 B record / py-lmdb with pickle", 1.0, 0.6),
    Target("record_get_lmdb", "get of a 300 B record / py-lmdb with pickle", 0.6, 0.4),
    Target("put_new_lmdb", "put_many of 1,000,000 new keys / py-lmdb putmulti", 1.2, 0.8),
    Target("items_lmdb", "items() over 1,000,000 keys / py-lmdb cursor", 1.5, 1.0),
    Target("memory_redis", "memory per 1,100 B value, 1 replica / Redis", 1.1, 0.95),
)


def measure(quick: bool) -> Findings:
    if quick:
        return records(keys=2_000, rounds=4, objects=20_000)
    return records(keys=KEY_COUNT, rounds=12, objects=1_000_000)
