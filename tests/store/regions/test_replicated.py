"""Replicated regions: each method at each level, and runs that distinguish the levels."""

from __future__ import annotations

import itertools
import os
import pickle
import signal
import threading

import numpy as np
import pytest

import dsm_native as dsm

WEAK = ("sequential", "causal", "eventual")
HELD_MS = 50_000  # a delay that ends when the test heals the link


@pytest.fixture(scope="module")
def cluster(faulty):
    return faulty


@pytest.fixture(autouse=True)
def healed(cluster):
    yield
    cluster.links.heal()


@pytest.fixture(params=WEAK)
def region(request, cluster):
    return cluster.region(request.node.name[-60:], consistency=request.param)


def caught_up(region):
    """Wait until all replicas have applied every write."""
    for node in region.members:
        region.at(node).catch_up()
    return region


def test_replicated_region_is_a_mapping(region):
    region["a"] = 1
    region.update({"b": "two", ("c", 3): b"3"}, d=[4])
    assert (region["a"], region.get("b"), region[("c", 3)], region["d"]) == (1, "two", b"3", [4])
    assert len(region) == 4
    assert dict(region.items()) == {"a": 1, "b": "two", ("c", 3): b"3", "d": [4]}
    assert region.pop("a") == 1
    assert region.setdefault("b", 0) == "two"
    assert region.setdefault("e", 5) == 5
    assert region.get_many(["e", "none", "b"], 0) == [5, 0, "two"]
    del region["b"]
    assert "b" not in region
    with pytest.raises(dsm.KeyNotFoundError):
        region["b"]
    with pytest.raises(dsm.KeyNotFoundError):
        del region["b"]
    region.clear()
    assert list(region) == []


@pytest.mark.parametrize("size", [0, 1, 150, 5000, 300_000])
def test_values_of_every_size_reach_every_replica(region, size):
    value = np.arange(size, dtype="u1")
    region["key"] = value
    region["bytes"] = bytes(value)
    for node in caught_up(region).members:
        copy = region.at(node)
        assert np.array_equal(copy["key"], value)
        assert copy["bytes"] == bytes(value)
        assert bytes(copy.view("bytes")) == bytes(value)


def test_versions_are_the_same_at_every_replica(region):
    version = region.put("key", 1)
    found = {region.at(node).get_versioned("key") for node in caught_up(region).members}
    assert found == {(1, version)}


def test_additions_are_never_lost(region):
    copies = [region.at(node) for node in region.members]
    for number in range(300):
        copies[number % 3].add("n", number)
    caught_up(region)
    assert [copy["n"] for copy in copies] == [sum(range(300))] * 3


def test_additions_that_wait_for_log_space_count_once(region, cluster):
    cluster.links.delay(0, 1, ms=50)
    home = region.at(0)
    for _ in range(2500):
        home.add("n")
    cluster.links.heal()
    assert [copy["n"] for copy in map(caught_up(region).at, region.members)] == [2500] * 3


def test_value_that_no_replica_can_store_is_refused_before_it_is_logged(region):
    with pytest.raises(dsm.KeyTooLongError):
        region["k" * 70_000] = 1
    with pytest.raises(dsm.KeyTooLongError):
        region.add("k" * 70_000)
    with pytest.raises(dsm.UsageError):
        region.put("key", 1, consistency="stronger")
    assert "key" not in region
    region.put("key", 2, consistency="strong")
    assert [copy["key"] for copy in map(region.at, region.members)] == [2] * 3


def test_refusals_list_the_valid_choices(cluster):
    region = cluster.region("refusals", consistency="sequential")
    version = region.put("n", (1 << 63) - 1)
    with pytest.raises(dsm.CounterOverflowError, match=f"{(1 << 63) - 1} plus 1 "):
        region.add("n")
    with pytest.raises(dsm.VersionConflictError) as caught:
        region.put("n", 1, if_version=version - 1)
    assert caught.value.version == version


def test_resynchronized_replica_shows_no_state_that_never_existed(region, cluster):
    """This holds however fast other processes write meanwhile."""
    here, there = region.at(0), region.at(2)
    for number in range(5000):
        here[number] = 0
    cluster.links.partition([0, 1], [2])
    for number in range(3000):
        here[number] = 0
    pid = os.fork()
    if not pid:
        for number in itertools.count():
            for key in range(16):
                here[key] = number
    try:
        cluster.links.heal()
        there.catch_up(20)
        for _ in range(3000):
            found = [there[key] for key in reversed(range(16))]  # the last that was written first
            assert region.consistency == "eventual" or found == sorted(found)
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def test_replicated_region_can_be_pickled(region):
    region["key"] = 1
    assert pickle.loads(pickle.dumps(region)).get("key", consistency="strong") == 1
    with pytest.raises(dsm.UsageError, match="9"):
        region.at(9)


def test_cut_off_replica_serves_reads_and_reports_its_lag(region, cluster):
    here, there = region.at(0), region.at(2)
    here["key"] = "old"
    caught_up(region)
    cluster.links.partition([0, 1], [2])
    here["key"] = "new"
    assert (here["key"], there["key"]) == ("new", "old")
    brief = dsm.attach(cluster.name, lock_timeout=0.2)
    with brief, pytest.raises(dsm.ReplicaBehindError, match="node 2"):
        brief.region(region.name).at(2).get("key", consistency="strong")
    lag = region.lag()[2]
    assert (lag.node, lag.records, lag.lost) == (2, 1, False)
    cluster.links.heal()
    assert there.get("key", consistency="strong") == "new"


def test_strong_put_has_reached_every_replica(region):
    region.put("key", 7, consistency="strong")
    assert [region.at(node)["key"] for node in region.members] == [7] * 3


def test_wait_sees_a_change_at_another_replica(region):
    here, there = region.at(0), region.at(1)
    version = here.put("key", 1)
    assert there.wait("key", newer_than=0, timeout=5) == (1, version)
    with pytest.raises(dsm.WaitTimeoutError):
        there.wait("key", newer_than=version, timeout=0.05)
    here.delete("key")
    assert there.wait("key", newer_than=version, timeout=5) == (None, 0)


# ---- runs that distinguish the levels ----


def test_sequential_a_later_read_may_be_old(cluster):
    region = cluster.region("s1", consistency="sequential")
    cluster.links.delay(0, 2, ms=HELD_MS)
    region.at(0)["x"] = 1
    assert region.at(2).get("x") is None


@pytest.mark.parametrize(("level", "stale"), [("sequential", False), ("causal", True)])
def test_two_writers_may_miss_each_others_writes(cluster, level, stale):
    region = cluster.region(f"two writers {level}", consistency=level)
    a, b = region.at(0), region.at(1)
    cluster.links.delay(0, 1, ms=HELD_MS if stale else 200)
    a["x"], b["y"] = 1, 1
    assert (a.get("y") is None and b.get("x") is None) is stale


@pytest.mark.parametrize(("level", "stale"), [("causal", False), ("eventual", True)])
def test_an_answer_without_its_question(cluster, level, stale):
    region = cluster.region(f"feed {level}", consistency=level)
    a, b, c = (region.at(node) for node in region.members)
    cluster.links.delay(0, 2, ms=HELD_MS)
    a["question"] = "why?"
    b.wait("question", newer_than=0, timeout=5)
    b["answer"] = "because"
    if stale:
        c.wait("answer", newer_than=0, timeout=5)
        assert c.get("question") is None
    else:
        assert c.get("answer") is None
        cluster.links.heal()
        c.wait("answer", newer_than=0, timeout=5)
        assert c["question"] == "why?"


# ---- sessions ----


@pytest.mark.parametrize("level", WEAK)
def test_a_session_that_moves_sees_what_it_had_seen(cluster, level):
    name = f"moves {level}"
    cluster.region(name, consistency=level)
    cluster.links.delay(0, 2, ms=HELD_MS)
    with cluster.session(home=0) as first:
        first.region(name)["x"] = 1
        token = first.token()
    with cluster.session(home=2) as fresh:
        assert fresh.region(name).get("x") is None
    healer = threading.Timer(0.1, cluster.links.heal)
    healer.start()
    with cluster.session(home=2, after=token) as moved:
        assert moved.region(name)["x"] == 1
    healer.join()


def test_tokens_of_other_clusters_are_refused(cluster):
    for token in (b"", b"12345678", "text", 5):
        with pytest.raises(dsm.UsageError):
            cluster.session(after=token)


# ---- conflicts ----


def union(siblings):
    return sorted(set().union(*(sibling.value for sibling in siblings)))


def fails(siblings):
    raise RuntimeError("no idea")


def concurrent_writes(cluster, region):
    a, b = region.at(0), region.at(1)
    cluster.links.cut(0, 1)
    a["cart"], b["cart"] = ["apple"], ["pear"]
    cluster.links.heal()
    caught_up(region)
    return a, b


@pytest.mark.parametrize(
    ("conflict", "result"),
    [(None, ["pear"]), ("first_write_wins", ["apple"]), (union, ["apple", "pear"])],
)
def test_concurrent_writes(cluster, conflict, result):
    region = cluster.region(f"cart {conflict}", consistency="eventual", conflict=conflict)
    a, b = concurrent_writes(cluster, region)
    assert a["cart"] == b["cart"] == result
    a["cart"] = [*a["cart"], "plum"]
    assert caught_up(region).at(1)["cart"] == [*result, "plum"]


def test_a_conflict_function_that_fails(cluster):
    region = cluster.region("fails", consistency="eventual", conflict=fails)
    a, _ = concurrent_writes(cluster, region)
    with pytest.raises(dsm.ConflictError, match="no idea") as caught:
        a["cart"]
    assert [sibling.value for sibling in caught.value.siblings] == [["apple"], ["pear"]]


# ---- what a level does not give ----


@pytest.mark.parametrize("level", ["causal", "eventual"])
def test_calls_that_need_a_total_order_are_refused(cluster, level):
    region = cluster.region(f"unordered {level}", consistency=level)
    for call in (
        lambda: region.put("x", 1, if_version=0),
        lambda: region.apply("x", abs, default=1),
        lambda: region.transaction(),
    ):
        with pytest.raises(dsm.UsageError, match="strong"):
            call()


def test_conditions_in_a_sequential_region(cluster):
    region = cluster.region("ordered", consistency="sequential")
    a, b = region.at(0), region.at(1)
    version = a.put("x", 1, if_version=0)
    with pytest.raises(dsm.VersionConflictError):
        b.put("x", 2, if_version=0)
    assert b.apply("x", lambda value: value + 1)[0] == 2
    with pytest.raises(dsm.VersionConflictError):
        a.delete("x", if_version=version)
    assert a["x"] == 2


def test_settings_that_differ_are_refused(cluster):
    cluster.region("made", consistency="causal", replication_factor=2)
    assert cluster.region("made").members == (0, 1)
    for settings in (
        {"consistency": "eventual"},
        {"replication_factor": 3},
        {"conflict": "first_write_wins"},
    ):
        with pytest.raises(dsm.UsageError):
            cluster.region("made", **settings)
    with pytest.raises(dsm.UsageError, match="eventual"):
        cluster.region("other", conflict="first_write_wins")
    with pytest.raises(dsm.UsageError, match="cannot import"):
        cluster.region("other", consistency="eventual", conflict=lambda siblings: 1)


def test_links_need_faults():
    with dsm.Cluster(nodes=2, stripes=64) as plain, pytest.raises(dsm.UsageError, match="faults"):
        plain.links.cut(0, 1)
