"""The latency of single operations for each store: p50, p99, p99.9 and the maximum.

Only one store is open at a time, because some (Ray) use CPU while idle. Every measurement includes
one clock read, whose cost is reported as the store "clock alone".
"""

import time

from benches.harness.rounds import Findings, histogram, percentiles, timed_each
from benches.harness.workload import KEY_COUNT, Population, value_of
from benches.peers import OPENERS, OURS, PeerAbsentError, open_peer

WARM_UP_OPERATIONS = 100
QUICK_STORES = ("dict", OURS, "py-lmdb", "Redis, unix socket")


def latencies(
    population: Population, operations: int, budget_seconds: float, names=None
) -> Findings:
    """Return the latencies and histograms of each store, and the stores that are missing."""
    found = Findings(raw={"latency_us": {}, "latency_histograms": {}})
    absent = found.raw["absent_stores"] = {}
    record(found, "clock alone", {"get": clock_alone(operations)})
    for name in names or OPENERS:
        try:
            store = open_peer(name)
        except PeerAbsentError as reason:
            absent[name] = str(reason)
            continue
        with store:
            record(found, name, one_store(store, population, operations, budget_seconds))
            found.raw["latency_us"][name]["note"] = store.note
    return found


def clock_alone(operations: int) -> list[int]:
    return timed_each(lambda key: None, [("key",)] * operations)


def one_store(store, population: Population, operations: int, budget_seconds: float) -> dict:
    """Nanoseconds of single gets and overwrites; fewer of them when the store is slow."""
    kind = store.key_kind
    value = value_of()
    store.load(population.fresh(list(range(len(population.texts))), kind), value)
    get, put = store.single_get(), store.single_put()
    started = time.perf_counter()
    asked = population.fresh(population.shuffled(WARM_UP_OPERATIONS), kind)
    timed_each(get, [(key,) for key in asked])
    timed_each(put, [(key, value) for key in asked])
    each = (time.perf_counter() - started) / (2 * len(asked))
    count = max(WARM_UP_OPERATIONS, min(operations, int(budget_seconds / each)))
    taken: dict[str, list[int]] = {"get": [], "put": []}
    while len(taken["get"]) < count:
        left = min(count - len(taken["get"]), len(population.texts))
        for action, call in (("get", get), ("put", put)):
            keys = population.fresh(population.shuffled(left), kind)
            more = [(key,) for key in keys] if action == "get" else [(key, value) for key in keys]
            taken[action] += timed_each(call, more)
    return taken


def record(found: Findings, name: str, taken: dict[str, list[int]]) -> None:
    found.raw["latency_us"][name] = {action: percentiles(ns) for action, ns in taken.items()}
    found.raw["latency_histograms"][name] = {a: histogram(ns) for a, ns in taken.items()}


TARGETS = ()


def measure(quick: bool) -> Findings:
    population = Population(2_000 if quick else KEY_COUNT)
    if quick:
        return latencies(population, 2_000, 0.1, QUICK_STORES)
    return latencies(population, 100_000, 0.5)
