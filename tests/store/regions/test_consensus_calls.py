"""Calls on consensus regions that fail midway, are cancelled, or use slow links."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from processes import TIMEOUT_S, eventually

import dsm_native as dsm
from dsm_native._store.regions.consensus import PROTOCOLS

OUTSTANDING = 512  # requests of one member, as in csrc/replica/request.c


@pytest.fixture(scope="module")
def consensus_cluster():
    with dsm.Cluster(nodes=3, stripes=64, faults=True, lock_timeout=TIMEOUT_S) as cluster:
        for protocol in PROTOCOLS[1:]:
            cluster.region(protocol, protocol=protocol)["x"] = 0
        yield cluster


@pytest.fixture
def cluster(consensus_cluster):
    yield consensus_cluster
    consensus_cluster.links.heal()


def is_at_rest(region):
    return not region.status().requests and not any(lag.records for lag in region.lag())


def is_refused(says, call, *arguments):
    with contextlib.suppress(dsm.LockTimeoutError):  # a stalled node holds the replica
        with pytest.raises(dsm.UnreachableError, match=says):
            call(*arguments, timeout=0.1)
        return True


def then_a_bad_one(count):
    yield from (("x", number) for number in range(count))
    raise ZeroDivisionError


@pytest.mark.parametrize("count", [3, OUTSTANDING + 1])
def test_failed_batch_overwrites_nothing_later(cluster, count):
    region = cluster.region("paxos")
    eventually(lambda: is_at_rest(region), "no node has any of its locks")
    cluster.links.partition([0], [1, 2])
    alone = region.at(0)
    eventually(lambda: is_refused("Some items may", alone.put_many, then_a_bad_one(count)), "many")
    eventually(lambda: is_refused("Nothing was changed", alone.put, "x", "alone"), "one")
    region.at(1)["x"] = "after"
    cluster.links.heal()
    alone["behind them"] = 1
    assert region["x"] == "after"


def test_items_before_an_invalid_one_are_stored(cluster):
    region = cluster.region("raft")
    cluster.links.delay(0, 1, 20)
    cluster.links.delay(0, 2, 20)
    with pytest.raises(ZeroDivisionError):
        region.at(0).put_many(then_a_bad_one(3))
    assert region.at(0).get("x", consistency="sequential") == 2


def test_coroutines_store_after_all_tasks_were_cancelled(cluster):
    region = cluster.region("raft")

    async def store():
        first = asyncio.create_task(region.put_async("x", 1))
        await asyncio.sleep(0)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await first
        await asyncio.wait_for(region.put_async("x", 2), TIMEOUT_S)

    asyncio.run(store())
    assert region["x"] == 2


@pytest.mark.parametrize(("protocol", "ms"), [("raft", 90), ("two_phase_commit", 55)])
def test_late_answers_are_accepted(cluster, protocol, ms):
    """A follower's read passes four links, and is asked again after 0.3 s; votes have 60 ms."""
    region = cluster.region(protocol)
    region["x"] = 1
    follower = region.at(1 if region.status().leader == 0 else 0)
    for link in (0, 1), (0, 2), (1, 2):
        cluster.links.delay(*link, ms)
    follower["x"] = 2
    assert follower["x"] == 2


def test_the_term_of_two_phase_commit_counts_transactions(cluster):
    region = cluster.region("two_phase_commit")
    for number in range(50):
        region["x"] = number
    eventually(lambda: region.status().term >= 50, "its members have said so")


def test_requests_that_wait_are_not_promised_more_memory_than_there_is():
    """A decided request must be applied before any read and any delete."""
    settings = {"stripes": 16, "segment_bytes": 24 << 20, "lock_timeout": TIMEOUT_S}
    with dsm.Cluster(nodes=3, faults=True, **settings) as cluster:
        region = cluster.region("config", protocol="raft").at(0)
        cluster.links.delay(0, 1, 10)
        cluster.links.delay(0, 2, 10)
        with pytest.raises(dsm.StoreFullError):
            region.put_many((number, bytes(60_000)) for number in range(OUTSTANDING))
        cluster.links.heal()
        assert len(region) > 100
        region.delete(0)

    assert not hasattr(region, "wish_leader")
