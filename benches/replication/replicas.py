"""Replicated regions with three replicas on four nodes, beside a strong region with two.

Measures reads and writes at the home replica, and the time until another replica shows a write.
"""

import time
from collections.abc import Callable

import dsm_native as dsm
from benches.harness.rounds import (
    Findings,
    Measurement,
    interleave,
    one_round,
    percentiles,
    quantile,
    ratio,
)
from benches.harness.targets import Target
from benches.harness.workload import Population, value_of
from benches.regions.memory import fill, used_bytes

LEVELS = ("sequential", "causal", "eventual")
PAUSE_S = 0.0005


def getting(region: dsm.Region, **options: str) -> Callable:
    get = region.get

    def loop(keys: list, _value: bytes) -> None:
        for key in keys:
            get(key, **options)

    def plain(keys: list, _value: bytes) -> None:
        for key in keys:
            get(key)

    return loop if options else plain


def putting(region: dsm.Region) -> Callable:
    put = region.put

    def loop(keys: list, value: bytes) -> None:
        for key in keys:
            put(key, value)

    return loop


def seen(name: str, count: int) -> list[int]:
    """On a node: nanoseconds from each put to the first read here that shows it."""
    region, last, taken = dsm.current().region(name), 0, []
    region.put("ready", 1)
    while len(taken) < count:
        put_at = region.get("at", 0)
        if put_at != last:
            taken.append(time.perf_counter_ns() - put_at)
            last = put_at
    return taken


def delays(cluster: dsm.Cluster, count: int) -> list[int]:
    """Measure the lag to a reader on another node while this process writes."""
    region = cluster.region("causal")
    away = next(node for node in region.members if node != region.home)
    with cluster.executor() as executor:
        future = executor.at(node=away).submit(seen, "causal", count)
        region.wait("ready", newer_than=0, timeout=30)
        while not future.done():
            region["at"] = time.perf_counter_ns()
            time.sleep(PAUSE_S)
        taken: list[int] = future.result()
    return taken


def memory_of(cluster: dsm.Cluster, count: int) -> Measurement:
    """Bytes of one object of a causal region."""
    region = cluster.region("filled", consistency="causal")
    before = used_bytes(cluster)
    fill(region, Population(count))
    region.put("last", None, consistency="strong")
    return Measurement(*[(used_bytes(cluster) - before) / count] * 3, 1)


def replicas(population: Population, rounds: int, seen_count: int) -> Findings:
    """The rows of the table."""
    value = value_of()
    with dsm.Cluster(nodes=4, replication_factor=2) as cluster:
        strong = cluster.region("strong")
        weak = {level: cluster.region(level, consistency=level) for level in LEVELS}
        for region in (strong, *weak.values()):
            region.update(dict.fromkeys(population.texts, value))

        def contender(loop: Callable) -> Callable:
            return one_round(
                lambda: (population.fresh(population.shuffled()), value),
                loop,
                len(population.texts),
            )

        loops = {"get": getting(strong)}
        loops |= {f"get, {level}": getting(region) for level, region in weak.items()}
        loops["strong get"] = getting(weak["causal"], consistency="strong")
        loops["put"] = putting(strong)
        loops |= {f"put, {level}": putting(region) for level, region in weak.items()}
        taken = interleave({name: contender(loop) for name, loop in loops.items()}, rounds)
        found = Findings(raw={"ns_replicated": taken})
        found.figures["replica_get"] = ratio(taken["get, causal"], taken["get"])
        found.figures["replica_strong"] = ratio(taken["strong get"], taken["get"])
        for level in LEVELS:
            found.figures[f"replica_put_{level}"] = ratio(taken[f"put, {level}"], taken["put"])
        ordered = sorted(delays(cluster, seen_count))
        found.raw["seen_us"] = percentiles(ordered)
        for name, share in (("replica_seen", 0.5), ("replica_seen_late", 0.99)):
            figure = quantile(ordered, share) / 1e3
            found.figures[name] = Measurement(figure, figure, figure, len(ordered))
        found.figures["replica_memory"] = memory_of(cluster, 20 * len(population.texts))
    return found


TARGETS = (
    Target(
        "replica_get", "get from the home replica, 3 replicas / get in a strong region", 1.1, None
    ),
    Target("replica_strong", "get with consistency=strong / get in a strong region", 5.0, None),
    Target("replica_put_sequential", "sequential put / strong put with 2 replicas", 3.0, 2.0),
    Target("replica_put_causal", "causal put / strong put with 2 replicas", 3.0, 2.0),
    Target("replica_put_eventual", "eventual put / strong put with 2 replicas", 3.0, 2.0),
    Target("replica_seen", "replication lag of a put, p50", 100.0, None, "µs"),
    Target("replica_seen_late", "replication lag of a put, p99", 2_000.0, None, "µs"),
    Target("replica_memory", "memory per 64 B object, all 3 replicas", None, None, "B"),
)


def measure(quick: bool) -> Findings:
    if quick:
        return replicas(Population(2_000), rounds=4, seen_count=20)
    return replicas(Population(), rounds=12, seen_count=2_000)
