"""The comparisons that docs/performance.md shows: our time beside the fastest peer's.

Each one reads the rounds of a run from `latest.json`, so it needs no measurement of its own.
"""

import statistics
from dataclasses import dataclass

from targets import number

NANOSECOND, MILLISECOND = 1e-9, 1e-3
POOL = "`multiprocessing.Pool`"
POOLS = {"standard": POOL, "mpire": "mpire"}
EXECUTORS = {"pool": "`ProcessPoolExecutor`", "ray": "Ray"}
LOCKS = "`multiprocessing.Lock`"


@dataclass(frozen=True)
class Comparison:
    """One row. `peers` maps the name of each peer's rounds to its label."""

    what: str
    raw: str
    ours: str
    peers: dict[str, str]
    unit_s: float = NANOSECOND


@dataclass(frozen=True)
class Timing:
    """The median times of a comparison, in seconds."""

    what: str
    ours: float
    peer: float
    label: str

    def cells(self) -> tuple[str, ...]:
        times = (format_time(self.ours), self.label, format_time(self.peer))
        return (self.what, *times, f"{self.ours / self.peer:.2g} ×")


def _store(what: str, raw: str, call: str, peer: str = "LMDB with pickle") -> Comparison:
    return Comparison(what, raw, f"{call} dsm", {f"{call} lmdb": peer})


def _map(what: str, name: str) -> Comparison:
    return Comparison(what, f"seconds_map_{name}", "pool", POOLS, 1.0)


def _pair(what: str, raw: str, peer: str) -> Comparison:
    return Comparison(what, raw, "ours", {"peer": peer})


COMPARISONS = (
    _store("`get` of 64 bytes", "ns_per_get", "get", "LMDB"),
    Comparison("`put` of 64 bytes, two replicas", "ns_per_put", "put dsm 2", {"put lmdb": "LMDB"}),
    _store("`get` of a dataclass", "ns_per_dataclass", "get"),
    _store("`put` of a dataclass", "ns_per_dataclass", "put"),
    _store("`get` of 20 KB of nested JSON", "ns_per_json", "get"),
    _store("`put_many` of a million new keys, per key", "ns_per_bulk_item", "put_new", "LMDB"),
    _store("`items()` of a million keys, per key", "ns_per_bulk_item", "items", "LMDB"),
    _pair("The 20 keys with one prefix among 500,000", "prefix_redis", "Redis `SCAN MATCH`"),
    Comparison(
        "Opening a 480 MB data frame",
        "frame_opened_ms",
        "view",
        {"joblib": "`joblib.load` with mmap", "ray": "Ray"},
        MILLISECOND,
    ),
    Comparison(
        "Bounded cache with a TTL, Zipf keys",
        "ns_per_cache_bounded",
        "dsm_native",
        {"peer": "warp_cache"},
    ),
    Comparison("Cache put that evicts", "ns_per_cache_evict", "dsm_native", {"peer": "warp_cache"}),
    Comparison(
        "`memoize` hit",
        "ns_per_cache_hit",
        "memoize",
        {"lru_cache": "`functools.lru_cache`, not shared"},
    ),
    _map("`Pool.map` over a million integers", "integers"),
    _map("Splitting 300,000 lines into words", "words"),
    _map("2,000 tasks of half a millisecond", "short_tasks"),
    _map("A function over 200 groups of a data frame", "frame_groups"),
    _map("Eight results of 16 MB", "large_results"),
    _map("A whole script that imports pandas and maps 16 items", "script"),
    Comparison("Round trip of one task", "ns_per_task_asleep", "dsm", EXECUTORS),
    Comparison("Call of an actor", "ns_per_actor_call", "dsm", {"ray": "Ray"}),
    Comparison("A chain of dependent tasks, per task", "ns_per_dependent_task", "dsm", EXECUTORS),
    Comparison(
        "`GridSearchCV`, 120 fits on 40 MB", "seconds_task_grid_search", "dsm", {"peer": "loky"}, 1
    ),
    Comparison(
        "Four workers read all of a 400 MB `state_dict`",
        "seconds_task_state_dict_read",
        "dsm",
        {"peer": "`torch.load` with mmap"},
        1,
    ),
    Comparison(
        "Named lock, uncontended",
        "sync_ns",
        "lock_alone dsm",
        {"lock_alone multiprocessing": LOCKS},
    ),
    _pair("Lock a key, change it, unlock", "key_lock_value", f"{LOCKS} and `Value`"),
    _pair("Atomic write of one array row", "array_row_write", f"{LOCKS} and numpy"),
    _pair("Queue of records between two processes, per item", "queue_records", "faster-fifo"),
    _pair("A message to one of 1,000 waiting coroutines", "waiters_redis", "Redis pub/sub"),
    _pair("A script that opens the store and reads a key", "startup_script_bare", "diskcache"),
)


def format_time(seconds: float) -> str:
    """Return three significant digits in the largest unit that gives at least 1, or in µs."""
    if seconds >= 1:
        return f"{number(seconds)} s"
    return f"{number(seconds * 1e3)} ms" if seconds >= 1e-3 else f"{number(seconds * 1e6)} µs"


def find_timings(raw: dict) -> list[Timing]:
    """Return the comparisons that a run has measured, each against its fastest peer."""
    timings = []
    for row in COMPARISONS:
        rounds = raw.get(row.raw, {})
        medians = {
            side: statistics.median(rounds[side]) * row.unit_s
            for side in (row.ours, *row.peers)
            if side in rounds
        }
        if (ours := medians.pop(row.ours, None)) is not None and medians:
            best = min(medians, key=medians.__getitem__)
            timings.append(Timing(row.what, ours, medians[best], row.peers[best]))
    return timings
