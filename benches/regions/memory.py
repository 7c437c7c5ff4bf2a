"""The memory overhead per object beyond its key and value, at a million objects.

The result is the growth of the bytes in use in `cluster.stats()`, with one replica. The usage of
`/dev/shm` is recorded too. That includes reserved free space and other programs' files.
"""

import os

from benches.harness.rounds import Findings, Measurement
from benches.harness.targets import Target
from benches.harness.workload import VALUE_BYTES, Population, value_of
from benches.peers import OURS, open_peer

BATCH = 10_000


def used_bytes(cluster) -> int:
    """Bytes in use on all nodes: tables, and slabs with the slots that are still free in them."""
    return sum(node["used_bytes"] for node in cluster.stats()["nodes"].values())


def backed_bytes() -> int:
    """Return the bytes of `/dev/shm` that are in use by any program."""
    shared = os.statvfs("/dev/shm")
    return (shared.f_blocks - shared.f_bfree) * shared.f_frsize


def fill(region, population: Population) -> None:
    """Store 64 bytes under every key of the population, in batches."""
    value = value_of()
    order = population.shuffled()
    for start in range(0, len(order), BATCH):
        region.put_many(dict.fromkeys(population.fresh(order[start : start + BATCH]), value))


def memory_per_object(cluster, region, count: int) -> Findings:
    """Fills an empty region of a cluster with one copy per object."""
    population = Population(count)
    payload = sum(map(len, population.encoded)) + count * VALUE_BYTES
    used, backed = used_bytes(cluster), backed_bytes()
    fill(region, population)
    grown = used_bytes(cluster) - used
    beyond = (grown - payload) / count
    raw = {
        "objects": count,
        "payload_bytes": payload,
        "used_bytes_grown": grown,
        "shm_backed_bytes_grown": backed_bytes() - backed,
        "stored": len(region),
    }
    note = f"{count:,} objects, replication 1"
    found = Findings(raw={"memory": raw})
    found.figures["memory"] = Measurement(beyond, beyond, beyond, 1, note)
    return found


TARGETS = (Target("memory", "memory overhead per 64 B object, 1 replica", 96.0, 64.0, "B"),)


def measure(quick: bool) -> Findings:
    with open_peer(OURS, replication_factor=1) as ours:
        return memory_per_object(ours.cluster, ours.region, 20_000 if quick else 1_000_000)
