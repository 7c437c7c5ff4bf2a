"""Objects as values and keys, memoized calls with keywords, and reads beside a busy thread.

The region has the default settings, and LMDB is set up as in `peers/lmdb_store.py`.
"""

import collections
import dataclasses
import datetime
import decimal
import enum
import json
import pickle
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import dsm_native
from benches.harness.rounds import Findings, interleave, one_round, ratio
from benches.harness.targets import Target
from benches.peers import OURS, Peer, PeerAbsentError, open_peer
from benches.regions.records import get_pickled, put_pickled

CALLS = 200
WINDOW_S = 0.03  # several switch intervals, so that both threads get their share

Point = collections.namedtuple("Point", "x y")


@dataclasses.dataclass
class Account:
    id: int
    name: str
    email: str
    balance: float
    roles: list[str]


@dataclasses.dataclass(frozen=True, slots=True)
class Price:
    amount: int
    currency: str


class Color(enum.Enum):
    RED = 1


class Session:
    """A class with its own reducer, which leaves it to the pickle module."""

    def __init__(self, user: str) -> None:
        self.user = user

    def __reduce__(self) -> tuple:
        return Session, (self.user,)


def nested_json() -> object:
    """Return a parsed document of about 20 KB."""
    orders = [
        {
            "id": 1_000 + number,
            "customer": {"name": f"Customer {number}", "geo": [number / 7, -number / 3]},
            "paid": number % 2 == 0,
            "lines": [{"sku": f"A-{number}-{line}", "count": line + 1} for line in range(3)],
            "note": None,
        }
        for number in range(84)
    ]
    return json.loads(json.dumps({"page": 1, "orders": orders}))


ACCOUNT = Account(1_048_577, "Account holder", "holder@example.org", 1204.75, ["reader", "writer"])
MOMENT = datetime.datetime(2026, 1, 2, 3, 4, 5, 6, datetime.UTC)
AGAINST_LMDB = {
    "dataclass": ACCOUNT,
    "typed_row": {"id": uuid.UUID(int=7 << 120), "at": MOMENT, "total": decimal.Decimal("12.50")},
    "json": nested_json(),
}
OTHER_VALUES = {
    "set": {"red", "green", "blue"},
    "named tuple": Point(1, 2.5),
    "enum": Color.RED,
    "date": MOMENT.date(),
    "frozen dataclass": Price(1250, "EUR"),
    "list of dataclasses": [Price(number, "EUR") for number in range(10)],
    "deque": collections.deque([1, 2, 3]),
    "own __reduce__": Session("holder"),
}
KEYS = {"UUID": uuid.UUID(int=7 << 120), "date": MOMENT.date(), "enum": Color.RED}


def contender(loop: Callable, argument: object, calls: int = CALLS) -> Callable:
    return one_round(lambda: ([argument] * calls,), loop, calls)


def call_each(function: Callable, arguments: list) -> None:
    for argument in arguments:
        function(argument)


def put_each(region: dsm_native.Region, value: object, keys: list) -> None:
    put = region.put
    for key in keys:
        put(key, value)


def dump_each(values: list) -> None:
    dumps = pickle.dumps
    for value in values:
        dumps(value, 5)


def against_lmdb(region: dsm_native.Region, lmdb: Peer, rounds: int) -> Findings:
    found = Findings()
    for name, value in AGAINST_LMDB.items():
        calls = 20 if name == "json" else CALLS
        contenders = {
            "put dsm": contender(partial(put_each, region, value), name, calls),
            "put lmdb": contender(partial(put_pickled, lmdb, value=value), name.encode(), calls),
            "get dsm": contender(partial(call_each, region.get), name, calls),
            "get lmdb": contender(partial(get_pickled, lmdb), name.encode(), calls),
        }
        region[name] = value
        put_pickled(lmdb, [name.encode()], value)
        found.raw[f"ns_per_{name}"] = taken = interleave(contenders, rounds)
        for call in ("put", "get"):
            found.figures[f"{name}_{call}"] = ratio(taken[f"{call} dsm"], taken[f"{call} lmdb"])
    return found


def keep_worst(found: Findings, row: str, figures: dict) -> None:
    worst = max(figures.values(), key=lambda figure: figure.value)
    worst.note = ", ".join(f"{name} {figure.value:.2f}" for name, figure in figures.items())
    found.figures[row] = worst


def against_pickle(region: dsm_native.Region, rounds: int) -> Findings:
    """The time that a value adds to a call with its pickle as bytes, relative to pickle's own."""
    found, figures = Findings(), {"put": {}, "get": {}}
    for name, value in OTHER_VALUES.items():
        pickled = pickle.dumps(value, 5)
        region.update({"value": value, "bytes": pickled})
        contenders = {
            "put value": contender(partial(put_each, region, value), "value"),
            "put bytes": contender(partial(put_each, region, pickled), "bytes"),
            "put pickle": contender(dump_each, value),
            "get value": contender(partial(call_each, region.get), "value"),
            "get bytes": contender(partial(call_each, region.get), "bytes"),
            "get pickle": contender(partial(call_each, pickle.loads), pickled),
        }
        found.raw[f"ns_per_{name}"] = taken = interleave(contenders, rounds)
        for call, by_name in figures.items():
            pairs = zip(taken[f"{call} value"], taken[f"{call} bytes"], strict=True)
            by_name[name] = ratio([whole - base for whole, base in pairs], taken[f"{call} pickle"])
    for call, by_name in figures.items():
        keep_worst(found, f"other_{call}", by_name)
    return found


def typed_keys(region: dsm_native.Region, rounds: int) -> Findings:
    keys = {"str": "account:1048577", **KEYS}
    region.update(dict.fromkeys(keys.values(), 1))
    loop = partial(call_each, region.get)
    taken = interleave({name: contender(loop, key, 1000) for name, key in keys.items()}, rounds)
    found = Findings(raw={"ns_per_key": taken})
    keep_worst(found, "typed_key", {name: ratio(taken[name], taken["str"]) for name in KEYS})
    return found


def keywords(cluster: dsm_native.Cluster, rounds: int) -> Findings:
    @dsm_native.memoize("pages", maxsize=100, cluster=cluster)
    def count(user: int, page: int, order: str) -> int:
        return user + page

    def by_position(users: list) -> None:
        for user in users:
            count(user, 2, "name")

    def by_keyword(users: list) -> None:
        for user in users:
            count(user, page=2, order="name")

    loops = {"positions": by_position, "keywords": by_keyword}
    taken = interleave({name: contender(loop, 1, 1000) for name, loop in loops.items()}, rounds)
    figure = ratio(taken["keywords"], taken["positions"])
    return Findings({"memoize_keywords": figure}, {"ns_per_memoized_hit": taken})


@contextmanager
def busy_thread() -> Iterator[None]:
    def compute() -> None:
        while not stop.is_set():
            sum(range(100))

    stop = threading.Event()
    thread = threading.Thread(target=compute)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def time_window(loop: Callable[[], None], calls: int) -> float:
    """Return the nanoseconds per call, including the time for which other threads had the GIL."""
    started, count = time.perf_counter(), 0
    while (passed := time.perf_counter() - started) < WINDOW_S:
        loop()
        count += calls
    return passed / count * 1e9


def beside_busy_thread(region: dsm_native.Region, rounds: int) -> Findings:
    values = {"bytes": bytes(range(250)) * 40, "text": "0123456789" * 1000}
    region.update(values)
    plain = {name: pickle.dumps(value, 5) for name, value in values.items()}

    def load_each(keys: list) -> None:
        loads = pickle.loads
        for key in keys:
            loads(plain[key])

    loops = {"dsm": partial(call_each, region.get), "dict": load_each}
    taken = collections.defaultdict(list)
    with busy_thread():
        for _ in range(max(2, rounds // 4)):
            for name in values:
                for store, loop in loops.items():
                    taken[f"{name} {store}"].append(time_window(partial(loop, [name] * 50), 50))
    found = Findings(raw={"ns_per_busy_get": dict(taken)})
    figures = {name: ratio(taken[f"{name} dsm"], taken[f"{name} dict"]) for name in values}
    keep_worst(found, "busy_get", figures)
    return found


def stored_objects(rounds: int) -> Findings:
    """Measure all rows of this file."""
    found = Findings()
    with open_peer(OURS) as ours:
        try:
            with open_peer("py-lmdb") as lmdb:
                found.merge(against_lmdb(ours.region, lmdb, rounds))
        except PeerAbsentError as reason:
            rows = [f"{name}_{call}" for name in AGAINST_LMDB for call in ("put", "get")]
            found.unmeasured |= dict.fromkeys(rows, f"py-lmdb: {reason}")
        for measure in (against_pickle, typed_keys, beside_busy_thread):
            found.merge(measure(ours.region, rounds))
        found.merge(keywords(ours.cluster, rounds))
    return found


TARGETS = (
    Target("dataclass_put", "put of a dataclass / py-lmdb with pickle", 0.6, 0.3),
    Target("dataclass_get", "get of a dataclass / py-lmdb with pickle", 0.6, 0.3),
    Target("typed_row_put", "put of a datetime, Decimal and UUID / py-lmdb with pickle", 0.4, 0.2),
    Target("typed_row_get", "get of a datetime, Decimal and UUID / py-lmdb with pickle", 0.4, 0.2),
    Target("json_put", "put of 20 KB of nested JSON / py-lmdb with pickle", 0.9, 0.6),
    Target("json_get", "get of 20 KB of nested JSON / py-lmdb with pickle", 0.9, 0.6),
    Target("other_put", "encoding in a put, slowest other small value / pickle.dumps", 1.5, None),
    Target("other_get", "decoding in a get, slowest other small value / pickle.loads", 1.5, None),
    Target("typed_key", "get with a UUID, date or enum key / with a string", 4.0, 2.0),
    Target("memoize_keywords", "memoize hit with keywords / with positional arguments", 3.0, 1.5),
    Target("busy_get", "get of 10 KB beside a busy thread / pickle.loads from a dict", 3.0, 1.5),
)


def measure(quick: bool) -> Findings:
    return stored_objects(rounds=4 if quick else 40)
