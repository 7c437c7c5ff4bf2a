"""Deletes work in a full store and free its memory, also while a replica awaits its repair."""

from __future__ import annotations

import contextlib
import itertools
from pathlib import Path

import pytest
from campaigns import length
from processes import eventually
from small_shm import MIB, run_in_small_shm

import dsm_native as dsm

pytestmark = pytest.mark.long

KINDS = {
    "strong": {},
    "sequential": {"consistency": "sequential"},
    "causal": {"consistency": "causal"},
    "eventual": {"consistency": "eventual"},
    "siblings": {"consistency": "eventual", "conflict": "first_write_wins"},
    "raft": {"protocol": "raft"},
}
HAS_TRANSACTIONS = ("strong", "sequential", "raft")
LOG_RECORDS = 1024


@pytest.fixture
def small(name):
    settings = {"segment_bytes": 4 << 20, "stripes": 16, "detection": "relaxed"}
    with dsm.Cluster(nodes=3, name=name, faults=True, lock_timeout=10, **settings) as cluster:
        yield cluster


def used_bytes(cluster):
    return sum(node["used_bytes"] for node in cluster.stats()["nodes"].values())


def fill(region, value):
    """Store the value under 0, 1, 2 and so on until the store is full. Return the count."""
    with contextlib.suppress(dsm.StoreFullError):
        for first in itertools.count(step=100):
            region.put_many(dict.fromkeys(range(first, first + 100), value))
    return len(region)


def take_last_page(region):
    for size in (20_000, 1000, 10):
        numbers = itertools.count(len(region))
        for _ in range(100):  # until every stripe has refused one
            with contextlib.suppress(dsm.StoreFullError):
                region.put_many(((size, number), bytes(size)) for number in numbers)


def delete_in_a_transaction(region, keys):
    with region.transaction() as transaction:
        for key in keys:
            del transaction[key]


def delete_in_every_way(region, kind, value):
    """Delete the keys 0 to 42."""
    region.delete(0)
    del region[1]
    assert region.pop(2) == value
    if kind in HAS_TRANSACTIONS:
        delete_in_a_transaction(region, range(3, 43))
    else:
        for key in range(3, 43):
            del region[key]


def is_repaired(region):
    return not any(lag.lost or lag.records for lag in region.lag())


@pytest.mark.parametrize("kind", length(["strong", "siblings", "raft"], KINDS))
def test_every_kind_of_delete_works_after_the_region_has_filled_the_store(small, kind):
    region = small.region("data", **KINDS[kind])
    before = used_bytes(small)
    count = fill(region, bytes(1000))
    delete_in_every_way(region, kind, bytes(1000))
    assert region.popitem()[1] == bytes(1000)
    assert len(region) == count - 44
    region.clear()
    assert len(region) == 0
    eventually(lambda: used_bytes(small) < before + 500_000, "the memory is free")


@pytest.mark.parametrize("kind", length(["eventual"], list(KINDS)[1:]))
@pytest.mark.parametrize("value", [7, bytes(1000)], ids=["short", "long"])
def test_deletes_work_after_another_region_has_taken_the_last_page(small, kind, value):
    region, other = small.region("data", **KINDS[kind]), small.region("other")
    region.put_many(dict.fromkeys(range(300), value))
    eventually(lambda: is_repaired(region), "all replicas have the values")
    take_last_page(other)
    del region[0]
    assert region.pop(1) == value
    region.clear()
    eventually(lambda: is_repaired(region), "all replicas have the deletes")
    assert [len(region.at(node)) for node in region.members] == [0, 0, 0]
    assert small.check().clean


def delete_on_last_page(cluster, kind):
    """The other region takes all that each step has freed."""
    region, other = cluster.region("data", **KINDS[kind]), cluster.region("other")
    long_keys = [f"{number:{length}}" for length in (145, 1000, 20_000) for number in range(3)]
    region.put_many(dict.fromkeys([*range(300), *long_keys], 7))
    eventually(lambda: is_repaired(region), "all replicas have the values")
    take_last_page(other)
    with contextlib.suppress(dsm.StoreFullError):  # the first ones are logged without a check
        for number in range(1000, 1100):
            region[number] = bytes(100)
    for key in long_keys:
        del region[key]
        take_last_page(other)
    if kind in HAS_TRANSACTIONS:
        for keys in [range(100), *([key] for key in range(100, 200))]:
            delete_in_a_transaction(region, keys)
        take_last_page(other)
    region.clear()
    eventually(lambda: is_repaired(region), "all replicas have the deletes")
    assert [len(region.at(node)) for node in region.members] == [0, 0, 0]
    assert cluster.check().clean


@pytest.mark.parametrize("kind", length(["causal", "raft"], list(KINDS)[1:]))
def test_deletes_that_need_memory_work_on_the_last_page_of_the_segments(small, kind):
    delete_on_last_page(small, kind)


@pytest.mark.parametrize("kind", length(["sequential"], ["sequential", "raft"]))
def test_deletes_that_need_memory_work_on_the_last_page_of_shared_memory(kind):
    source = f"""if True:
        import sys, dsm_native as dsm
        sys.path[:0] = {[str(Path(__file__).parent), str(Path(__file__).parents[2])]!r}
        from test_deletes_in_full_store import delete_on_last_page
        with dsm.Cluster(3, detection="relaxed") as cluster:
            delete_on_last_page(cluster, {kind!r})
    """
    assert run_in_small_shm(source, 32 * MIB) == ""


def starve_a_repair(cluster, kind, value):
    """Fill the store while node 2 is cut off. Return the region at node 0, and its key count."""
    region = cluster.region("data", **KINDS[kind]).at(0)
    cluster.links.partition([0, 1], [2])
    count = fill(region, value)
    assert count > LOG_RECORDS
    cluster.links.heal()
    with pytest.raises(dsm.StoreFullError):
        region.at(2).catch_up()
    return region, count


@pytest.mark.parametrize("kind", length(["causal", "raft"], ["sequential", "causal", "raft"]))
def test_deletes_work_at_a_home_whose_repair_has_no_memory(small, kind):
    region, count = starve_a_repair(small, kind, bytes(1000))
    starved = region.at(2)
    delete_in_every_way(starved, kind, bytes(1000))
    region.catch_up()
    assert sorted(region) == list(range(43, count))
    starved.clear()
    assert len(starved) == 0
    eventually(lambda: is_repaired(region), "the repair is complete")
    assert [len(region.at(node)) for node in region.members] == [0, 0, 0]


@pytest.mark.parametrize("kind", length(["eventual"], ["sequential", "causal", "eventual"]))
@pytest.mark.parametrize("value", [7, bytes(1000)], ids=["short", "long"])
def test_repair_completes_once_deletes_have_freed_memory(small, kind, value):
    """A short value is no larger than its tombstone, so only collecting those frees memory."""
    region, count = starve_a_repair(small, kind, value)
    for key in range(count // 3, count):
        del region[key]
    eventually(lambda: is_repaired(region), "the repair is complete")
    for node in region.members:
        assert sorted(region.at(node)) == list(range(count // 3))
    assert small.check().clean


@pytest.mark.parametrize("kind", length(["raft"], ["sequential", "causal", "eventual", "raft"]))
def test_values_that_a_repaired_replica_has_skipped_are_freed(name, kind):
    with dsm.Cluster(nodes=3, name=name, stripes=16, faults=True, detection="relaxed") as cluster:
        region = cluster.region("camera", **KINDS[kind]).at(0)
        before = used_bytes(cluster)
        cluster.links.partition([0, 1], [2])
        region.put_many([("frame", bytes(10_000))] * (LOG_RECORDS + 50))
        cluster.links.heal()
        del region["frame"]
        eventually(lambda: is_repaired(region), "the repair is complete")
        eventually(lambda: used_bytes(cluster) < before + 500_000, "the values are freed")


def test_clear_of_a_consensus_region_decides_many_keys_together(small):
    region = small.region("data", protocol="raft")
    region.put_many({(group, number): 1 for group in "ab" for number in range(600)})
    before = region.status().decided
    region.clear(prefix=("a",))
    assert region.status().decided - before == 2
    assert sorted(region) == [("b", number) for number in range(600)]
