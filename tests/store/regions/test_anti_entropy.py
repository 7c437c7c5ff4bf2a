"""Anti-entropy and the vector clocks of replicas, through the public API."""

from __future__ import annotations

import contextlib
import pickle
import random
import time

import pytest
from processes import eventually

import dsm_native as dsm
from dsm_native._cluster.dashboard import page
from dsm_native._native.replication.groups import set_link
from dsm_native._store.health.metrics import exposition
from dsm_native._tools.cli.top import region_lines

LOG_SLOTS = 1024


@pytest.fixture
def cluster(faulty):
    yield faulty
    faulty.links.heal()


@pytest.fixture
def region(cluster, label):
    return cluster.region(label, consistency="eventual", anti_entropy_interval=None)


def contents(region):
    """Return what each replica holds once it has worked through the logs."""
    return [dict(region.at(node).items(consistency="strong")) for node in region.members]


def totals(cluster, region):
    return cluster.stats()["replicated"][region.name]["anti_entropy"]


def union(siblings):
    return set().union(*(value for value, _stamp in siblings))


def refuse(_siblings):
    raise ValueError("undecided")


@pytest.mark.parametrize("replicas", [2, 3, 5])
def test_a_round_repairs_only_the_dropped_updates(cluster, label, replicas):
    region = cluster.region(
        label, consistency="eventual", replication_factor=replicas, anti_entropy_interval=None
    )
    expected = dict.fromkeys(range(3000), 0)
    region.at(0).update(expected)
    cluster.faults.drop_updates(region, node=1, count=100)
    changes = {key: bytes(key) for key in range(0, 300, 3)} | {"not dropped": 1}
    region.at(0).update(changes)
    assert contents(region)[1] == expected | {"not dropped": 1}
    # With five replicas, `at` reaches only the first one of each node.
    eventually(lambda: not any(lag.records or lag.lost for lag in region.lag()), "no lag is shown")
    report = region.anti_entropy()
    assert report.keys_repaired == 100 <= report.keys_compared <= 100 * replicas
    assert report.bytes_copied > sum(range(0, 300, 3))
    assert contents(region) == [expected | changes] * replicas
    assert region.anti_entropy() == dsm.AntiEntropyReport(0, 0, 0, 0)
    assert region.anti_entropy(recompute=True) == dsm.AntiEntropyReport(0, 0, 0, 0)


def test_background_rounds_repair_and_are_reported(cluster, label):
    region = cluster.region(label, consistency="eventual", anti_entropy_interval=0.05)
    cluster.faults.drop_updates(region, node=2, count=1)
    region.at(0)["key"] = 1
    eventually(lambda: region.at(2).get("key") == 1, "a background round repairs the key")
    eventually(lambda: totals(cluster, region)["keys_repaired"] == 1, "the repair is counted")
    eventually(lambda: totals(cluster, region)["rounds"] > 1, "rounds repeat")
    stats = cluster.stats()
    stats["replicated"] = {label: stats["replicated"][label]}  # the page shows only the first rows
    assert any("rounds, 1 keys repaired" in line for line in region_lines(stats))
    assert "rounds, 1 keys repaired" in page._copies(stats)
    assert f'dsm_anti_entropy_keys_repaired_total{{region="{label}"}} 1' in exposition(stats)


def test_a_consensus_region_has_background_rounds(cluster, label):
    region = cluster.region(label, protocol="raft", anti_entropy_interval=0.02)
    assert region.anti_entropy_interval == 0.02
    sums = []

    def add_until_rounds_repeat():
        sums.append(region.at(len(sums) % 3).add("n"))
        return totals(cluster, region)["rounds"] > 3

    eventually(add_until_rounds_repeat, "rounds repeat")
    assert sums == list(range(1, len(sums) + 1))
    assert contents(region) == [{"n": len(sums)}] * 3


def test_a_put_at_a_stale_replica_loses_no_addition(cluster, region):
    near, far = region.at(0), region.at(2)
    near.add("n", 5)
    cluster.faults.drop_updates(region, node=2, count=1)
    near.add("n", 7, consistency="strong")
    far["n"] = 100
    region.anti_entropy()
    assert contents(region) == [{"n": 107}] * 3


def test_a_put_at_a_stale_replica_supersedes_only_what_it_saw(cluster, label):
    carts = cluster.region(label, consistency="eventual", conflict=union)
    cluster.faults.drop_updates(carts, node=2, count=1)
    carts.at(0).put("cart", {"bread"}, consistency="strong")
    carts.at(2)["cart"] = {"milk"}
    carts.anti_entropy()
    assert contents(carts) == [{"cart": {"bread", "milk"}}] * 3


def test_a_round_uses_the_links(cluster, region):
    cluster.faults.drop_updates(region, node=2, count=1)
    region.at(0).put("key", 1, consistency="strong")
    cluster.links.partition([0, 1], [2])
    assert region.anti_entropy() == dsm.AntiEntropyReport(0, 0, 0, pairs_skipped=4)
    cluster.links.heal()
    for node in (0, 1):
        cluster.links.delay(node, 2, ms=30_000)
    with pytest.raises(dsm.ReplicaBehindError, match="anti_entropy"):
        region.anti_entropy(timeout=0.05)
    assert "key" not in region.at(2)
    cluster.links.heal()
    cluster.links.delay(0, 2, ms=30)
    start = time.monotonic()
    assert region.anti_entropy().keys_repaired == 1
    assert time.monotonic() - start >= 0.03


def test_a_round_carries_writes_around_a_cut_link(cluster, region):
    cluster.links.cut(0, 2)
    region.at(0)["key"] = 1
    region.anti_entropy()
    assert region.at(2)["key"] == 1
    assert region.at(2).vector_clock == region.at(0).vector_clock


@pytest.mark.parametrize("level", ["sequential", "causal", "eventual"])
def test_a_long_partition_costs_only_the_difference(cluster, label, level):
    region = cluster.region(label, consistency=level, anti_entropy_interval=None)
    near, far = region.at(0), region.at(2)
    near.update(dict.fromkeys(range(10_000), 0))
    far.catch_up()
    before = totals(cluster, region)
    cluster.links.partition([0, 1], [2])
    del near[9999]
    for turn in range(2 * LOG_SLOTS):
        near[turn % 100] = turn
    assert region.lag()[2].lost
    eventually(lambda: not region.lag()[1].records, "either source has all writes")
    cluster.links.heal()
    eventually(lambda: not region.lag()[2].lost, "the nodes repair the replica")
    assert dict(far.items()) == dict(near.items())
    after = totals(cluster, region)
    assert after["keys_repaired"] - before["keys_repaired"] == 101
    assert after["keys_compared"] - before["keys_compared"] <= 3 * 101


def test_an_eventual_replica_serves_while_its_repair_waits(cluster, region):
    near, far = region.at(0), region.at(2)
    cluster.links.partition([0, 1], [2])
    near.update(dict.fromkeys(range(2 * LOG_SLOTS), 1))
    for node in (0, 1):
        set_link(cluster._handle, node, 2, (30_000_000, 0, 0, 0, 0, False))  # slow, no longer cut
    eventually(lambda: region.lag()[2].records < LOG_SLOTS, "the replica rejoins the log")
    assert region.lag()[2].lost
    far["own"] = 1
    assert (far["own"], far.get(0), far.vector_clock[0]) == (1, None, 0)
    with pytest.raises(dsm.ReplicaBehindError):
        far.catch_up(0.05)
    cluster.links.heal()
    assert far.get(0, consistency="strong") == 1


@pytest.mark.parametrize("level", ["causal", "sequential"])
def test_an_ordered_replica_never_shows_a_gap(cluster, label, level):
    region = cluster.region(label, consistency=level)
    near, far = region.at(0), region.at(2)
    cluster.faults.drop_updates(region, node=2, count=20)
    # A repair also delivers updates that were not dropped, so the number of writes varies.
    for key in range(1000):
        near[key] = key
        if key % 3 == 2:
            assert far.get(key, consistency="strong") == key
            assert far.get_many(range(key)) == list(range(key))
            if key > 36 and totals(cluster, region)["updates_dropped"] >= 20:
                break
    assert totals(cluster, region)["updates_dropped"] == 20


@pytest.mark.parametrize("seed", range(3))
def test_random_drops_and_cuts_converge_to_the_model(cluster, label, seed):
    region = cluster.region(label, consistency="eventual", anti_entropy_interval=0.01)
    chance, expected = random.Random(seed), {}
    replicas = [region.at(node) for node in region.members]
    for step in range(6000):
        replica, key = chance.choice(replicas), chance.randrange(200)
        if step % 300 == 0:
            cluster.faults.drop_updates(region, chance.randrange(3), chance.randrange(200))
        if step == 500:
            cluster.links.partition([0, 1], [2])
        if step == 5000:
            cluster.links.heal()
        if key < 50:
            replica.add(key)
            expected[key] = expected.get(key, 0) + 1
        elif chance.random() < 0.7:
            replica[key] = expected[key] = step
        else:
            with contextlib.suppress(dsm.KeyNotFoundError):
                del replica[key]
                expected.pop(key, None)
    region.anti_entropy()
    assert contents(region) == [expected] * 3


def test_a_checkpoint_has_dropped_updates_and_the_interval(tmp_path):
    with dsm.Cluster(nodes=2, stripes=16, faults=True) as cluster:
        region = cluster.region("never", consistency="eventual", anti_entropy_interval=None)
        cluster.region("often", consistency="causal", anti_entropy_interval=2.5)
        cluster.faults.drop_updates(region, node=0)
        region.at(1)["key"] = 1
        cluster.checkpoint(tmp_path / "saved")
    with dsm.restore(tmp_path / "saved") as cluster:
        region = cluster.region("never")
        assert contents(region) == [{"key": 1}] * 2
        assert region.anti_entropy_interval is None
        assert cluster.region("often").anti_entropy_interval == 2.5
        assert region.anti_entropy().keys_compared == 0
        with pytest.raises(dsm.UsageError, match="faults=True"):
            cluster.faults.drop_updates(region, node=0)


@pytest.mark.parametrize("interval", [0, -1, float("nan"), True, "10"])
def test_an_invalid_interval_creates_no_region(cluster, label, interval):
    with pytest.raises(dsm.UsageError, match="anti_entropy_interval"):
        cluster.region(label, consistency="eventual", anti_entropy_interval=interval)
    assert label not in cluster.regions


def test_invalid_arguments_change_nothing(cluster, label):
    with pytest.raises(dsm.UsageError, match="which is strong"):
        cluster.region(label, anti_entropy_interval=1)
    region = cluster.region(label, consistency="eventual", replication_factor=2)
    assert cluster.region(label, anti_entropy_interval=10).anti_entropy_interval == 10
    with pytest.raises(dsm.UsageError, match=r"exists with anti_entropy_interval=10\.0, not None"):
        cluster.region(label, anti_entropy_interval=None)
    for arguments in (
        (cluster.default, 0),
        (label, 0),
        (region, 2),
        (region, True),
        (region, 0, -1),
    ):
        with pytest.raises(dsm.UsageError):
            cluster.faults.drop_updates(*arguments)
    for options in ({"timeout": -1}, {"timeout": "1"}, {"recompute": 1}):
        with pytest.raises(dsm.UsageError):
            region.anti_entropy(**options)
    region.at(1)["key"] = 1
    assert contents(region) == [{"key": 1}] * 2


def test_the_clocks_of_replicas_follow_their_writes(cluster, label):
    feed = cluster.region(label, consistency="causal")
    near, far = feed.at(0), feed.at(2)
    assert near.vector_clock == dsm.VectorClock()
    cluster.links.partition([0, 1], [2])
    first, second = near.put("a", 1), far.put("b", 1)
    assert (near.vector_clock, far.vector_clock) == ({0: first}, {2: second})
    cluster.links.heal()
    far.catch_up()
    assert far.vector_clock == {0: first, 2: second}


def test_siblings_have_concurrent_clocks(cluster, label):
    carts = cluster.region(label, consistency="eventual", conflict=refuse)
    base = carts.at(1).put("cart", "base", consistency="strong")
    cluster.links.partition([0, 1], [2])
    first, second = carts.at(0).put("cart", "near"), carts.at(2).put("cart", "far")
    cluster.links.heal()
    with pytest.raises(dsm.ConflictError) as caught:
        carts.get("cart", consistency="strong")
    near, far = pickle.loads(pickle.dumps(caught.value)).siblings
    assert (near, far) == (("near", first), ("far", second))
    assert (near.vector_clock, far.vector_clock) == ({0: first, 1: base}, {1: base, 2: second})
    assert near.vector_clock.concurrent_with(far.vector_clock)
    assert str(near.vector_clock) in str(caught.value)
    carts["cart"] = "resolved"
    (resolved,) = carts.siblings("cart")
    assert resolved.vector_clock > near.vector_clock | far.vector_clock
