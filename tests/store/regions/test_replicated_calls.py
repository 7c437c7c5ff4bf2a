"""Checks each row of the table of calls by level in docs/replication.md.

The tests cut links instead of slowing them, so a replica stays behind until they are healed.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from unittest.mock import ANY

import pytest

import dsm_native as dsm

UNORDERED = ("causal", "eventual")
unordered = pytest.mark.parametrize("level", UNORDERED)
LOG_SLOTS = 1024


@pytest.fixture(scope="module")
def cluster(faulty):
    return faulty


@pytest.fixture(params=["sequential", *UNORDERED])
def level(request):
    return request.param


@pytest.fixture
def region(cluster, level, label):
    yield cluster.region(label, consistency=level)
    cluster.links.heal()


def partitioned_replicas(cluster, region):
    """The replicas at nodes 0 and 2. The second one receives nothing, but can still send."""
    for node in (0, 1):
        cluster.links.cut(node, 2, one_way=True)
    return region.at(0), region.at(2)


def at_rest(cluster, region, key):
    """Return the value on which all replicas converge."""
    cluster.links.heal()
    (value,) = {region.at(node).get(key, consistency="strong") for node in region.members}
    return value


def test_reads_use_the_home_replica(cluster, region):
    version = region.put("key", b"old", consistency="strong")
    here, there = partitioned_replicas(cluster, region)
    here.update(key=b"new", more=1)
    assert there.get("key") == there["key"] == there.view("key") == b"old"
    assert there.get_versioned("key") == there.get_stamped("key") == (b"old", version)
    assert there.get_many(["key", "more"]) == [b"old", None]
    assert (len(there), list(there), "more" in there) == (1, ["key"], False)
    assert list(there.items()) == [("key", b"old")]
    with pytest.raises(dsm.WaitTimeoutError):
        there.wait("key", newer_than=version, timeout=0)


@unordered
def test_without_a_total_order_the_home_replica_evaluates_changes(cluster, region):
    region.put("both", 1, consistency="strong")
    here, there = partitioned_replicas(cluster, region)
    here["key"] = "first"
    with pytest.raises(dsm.KeyNotFoundError):
        there.delete("key")
    assert there.setdefault("key", "last") == "last"
    assert here.pop("both") == there.pop("both") == 1
    assert (here.add("n", 1), there.add("n", 2)) == (1, 2)
    assert [at_rest(cluster, region, key) for key in ("key", "both", "n")] == ["last", None, 3]


@pytest.mark.parametrize("level", ["sequential"])
def test_with_a_total_order_changes_are_evaluated_in_that_order(cluster, region):
    here, there = region.at(0), region.at(2)
    cluster.links.delay(0, 2, ms=30)
    here["key"] = "first"
    assert there.setdefault("key", "last") == "first"
    assert (here.pop("key"), there.pop("key", None)) == ("first", None)
    assert (here.add("n", 1), there.add("n", 2)) == (1, 3)
    here["key"] = "again"
    there.delete("key")
    cluster.links.cut(0, 2)
    with pytest.raises(dsm.UnreachableError):
        there["key"] = "unheard"
    assert at_rest(cluster, region, "key") is None


@pytest.mark.parametrize("level", ["sequential"])
def test_a_change_takes_the_link_to_the_log(cluster, region):
    cluster.links.delay(2, 0, ms=50_000, one_way=True)
    with pytest.raises(dsm.UnreachableError, match="Nothing was changed"):
        region.at(2).add("n", timeout=0.01)
    cluster.links.delay(2, 0, ms=30, one_way=True)
    began = time.monotonic()
    assert region.at(2).add("n") == 1
    assert time.monotonic() - began >= 0.03


@pytest.mark.parametrize("level", ["sequential"])
def test_transaction_at_a_lagging_replica_reads_the_latest_value(cluster, region):
    here, there = region.at(0), region.at(2)
    cluster.links.delay(0, 2, ms=30)
    here["a"] = 10
    with there.transaction() as tx:
        tx["b"] = tx.pop("a")
    assert dict(there) == dict(here.items(consistency="strong")) == {"b": 10}
    tx = here.transaction()
    tx["a"] = tx["b"]
    there["b"] = 0
    with pytest.raises(dsm.TransactionAbortedError):
        tx.commit()
    assert at_rest(cluster, region, "a") is None


@unordered
def test_transaction_error_names_the_regions_that_support_them(cluster, region):
    with pytest.raises(dsm.UsageError, match="strong"):
        region.transact(lambda tx: None)
    with pytest.raises(dsm.UsageError, match="strong"):
        cluster.transact(lambda tx: tx.region(region).put("key", 1))


def test_a_key_that_cannot_be_there_is_not_found(cluster, region):
    with pytest.raises((dsm.KeyNotFoundError, dsm.KeyTooLongError)):
        region.delete("k" * 70_000)
    region["key"] = 1
    assert at_rest(cluster, region, "key") == 1


def test_keys_that_are_too_long_for_the_log_are_deleted_at_home_too(cluster, region):
    keys = ["k" * 300, b"k" * 300, ("k" * 300, 1)]
    for key in keys:
        region.add(key)
    for key in keys:
        del region[key]
    assert [at_rest(cluster, region, key) for key in keys] == [None] * 3


def test_a_narrow_link_holds_back_its_first_record_too(cluster, region):
    cluster.links.limit(0, 2, 1 << 20)
    began = time.monotonic()
    region.at(0).put("key", bytes(1 << 17), consistency="strong")
    assert time.monotonic() - began >= 1 / 8


def test_timeout_is_validated_although_nothing_waits(region):
    with pytest.raises(dsm.UsageError, match="timeout"):
        region.put("key", 1, timeout=-1)


def test_modified_token_blocks_no_caller(cluster, region):
    region["key"] = 1
    with pytest.raises(dsm.UsageError, match="was modified"):
        cluster.session(after=cluster.session().token()[:-1] + b"\xff")
    assert region["key"] == 1


# ---- additions ----


@unordered
def test_an_addition_replaces_no_put_that_it_has_not_seen(cluster, region):
    here, there = partitioned_replicas(cluster, region)
    here["n"] = 100
    there.add("n")
    assert at_rest(cluster, region, "n") == 101


@unordered
def test_addition_does_not_revive_deleted_additions(cluster, region):
    here, there = partitioned_replicas(cluster, region)
    here.add("n", 100)
    del here["n"]
    there.add("n")
    assert at_rest(cluster, region, "n") == 1


def test_counter_with_sum_zero_is_present(cluster, region):
    for _ in range(2):
        region.add("n", 0)
        assert at_rest(cluster, region, "n") == 0
        del region["n"]
        assert at_rest(cluster, region, "n") is None


def test_a_large_value_in_the_place_of_a_counter(cluster, region):
    here, there = partitioned_replicas(cluster, region)
    here.add("n")
    here["n"] = bytes(5000)
    with pytest.raises(dsm.ReplicaBehindError):
        there.catch_up(0)
    assert at_rest(cluster, region, "n") == bytes(5000)


def test_resynchronized_replica_can_set_a_counter(cluster, region):
    here, there = partitioned_replicas(cluster, region)
    for _ in range(2 * LOG_SLOTS):
        here.add("n")
    assert region.lag()[2].lost
    assert at_rest(cluster, region, "n") == 2 * LOG_SLOTS
    there["n"] = 0
    assert at_rest(cluster, region, "n") == 0


# ---- a level for one call ----


def test_calls_take_a_level(region):
    for call, *arguments in (
        (region.put, "n", 1),
        (region.put_many, {"m": 1}),
        (region.add, "n"),
        (region.get, "n"),
        (region.get_versioned, "n"),
        (region.get_many, ["n"]),
        (partial(region.wait, newer_than=0), "n"),
        (region.keys,),
        (region.values,),
        (region.items,),
        (region.delete, "m"),
    ):
        with pytest.raises(dsm.UsageError, match="consistency"):
            call(*arguments, consistency="stronger")
        call(*arguments, consistency="strong")
    assert dict(region) == {"n": 2}


def test_calls_of_a_strong_region_take_a_level(cluster, label):
    test_calls_take_a_level(cluster.region(label))


def test_atomic_calls_take_a_level_where_there_is_a_total_order(cluster, region):
    here, there = region.at(0), region.at(2)
    cluster.links.delay(0, 2, ms=30)
    for call, argument, result in (
        (there.pop, None, 1),
        (there.setdefault, 2, 1),
        (there.apply, str, ("1", ANY)),
    ):
        here["key"] = 1
        if region._is_ordered:
            assert call("key", argument, consistency="strong") == result
        else:
            with pytest.raises(dsm.UsageError, match="sequential"):
                call("key", argument, consistency="strong")


def test_timeout_covers_the_pending_writes_of_a_session(cluster, region):
    _, there = partitioned_replicas(cluster, region)
    with cluster.session(home=0) as session:
        session.region(region.name)["key"] = 1
    moved = cluster.session(home=2, after=session.token()).region(region.name)
    with pytest.raises(dsm.ReplicaBehindError, match=r"within 0\.01 s"):
        moved.put("key", 2, timeout=0.01)
    for wait in (moved.wait, partial(there.wait, consistency="strong")):
        with pytest.raises(dsm.WaitTimeoutError, match="did not catch up"):
            wait("key", timeout=0.01)

    async def wait_and_heal():
        asyncio.get_running_loop().call_soon(cluster.links.heal)
        return await moved.wait_async("key", newer_than=0)

    assert asyncio.run(wait_and_heal())[0] == 1


def test_strong_calls_come_after_all_earlier_ones(cluster, region):
    here, there = region.at(0), region.at(2)
    cluster.links.delay(0, 2, ms=30)
    here.add("n")
    assert there.get_many(["n"], consistency="strong") == [1]
    here.add("n")
    assert there.add("n", consistency="strong") == here["n"] == 3
    here.add("n")
    there.put("n", 0, consistency="strong")
    assert here["n"] == 0
    here["key"] = 1
    there.delete("key", consistency="strong")
    assert "key" not in here
    here.put_many({"a": 1, "b": 2}, consistency="strong")
    assert there.get_many("ab") == [1, 2]
    here["c"] = b"new"
    assert there.view("c", consistency="strong") == b"new"
    here["d"] = 1
    assert "d" in there.keys(consistency="strong")
    here["d"] = 2
    assert there.wait("d", newer_than=0, consistency="strong")[0] == 2
    here["d"] = 3
    assert asyncio.run(there.wait_async("d", newer_than=0, consistency="strong"))[0] == 3


# ---- waiting ----


def total(siblings):
    return sum(sibling.value for sibling in siblings)


@pytest.mark.parametrize("awaits", [False, True])
@pytest.mark.parametrize("conflict", [None, total])
def test_waiter_is_woken_by_an_older_write_that_arrives_late(cluster, label, conflict, awaits):
    region = cluster.region(label, consistency="eventual", conflict=conflict)
    here, there = partitioned_replicas(cluster, region)
    for copy in (here, there):
        (copy.put if conflict else copy.add)("n", 1)

    async def wait(version, timeout):
        if awaits:
            return await there.wait_async("n", newer_than=version, timeout=timeout)
        return there.wait("n", newer_than=version, timeout=timeout)

    async def follow():
        value, version = await wait(0, 20)
        assert (value, at_rest(cluster, region, "n")) == (1, 2)
        assert await wait(version, 0) == (2, version)
        with pytest.raises(dsm.WaitTimeoutError):
            await wait(version, 0)

    asyncio.run(follow())


@pytest.mark.parametrize("conflict", [None, total])
def test_an_older_write_that_comes_between_a_read_and_the_wait(cluster, label, conflict):
    region = cluster.region(label, consistency="eventual", conflict=conflict)
    here, there = partitioned_replicas(cluster, region)
    for copy in (here, there):
        for key in "mn":
            (copy.put if conflict else copy.add)(key, 1)
    versions = {key: there.get_versioned(key)[1] for key in "mn"}
    assert at_rest(cluster, region, "n") == 2
    for key, version in versions.items():
        assert there.wait(key, newer_than=version, timeout=0) == (2, version)
