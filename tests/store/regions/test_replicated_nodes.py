"""Replicated regions while nodes die, join and leave, and in ownerless clusters."""

from __future__ import annotations

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from members import NEVER_SUSPECT
from processes import eventually, run, stop
from segments import Segment

import dsm_native as dsm

SIZE = 24 << 20  # of a segment


def everywhere(region, key):
    return [region.at(node).get(key, consistency="strong") for node in region.members]


def test_killed_nodes_affect_no_client():
    with dsm.Cluster(nodes=3, stripes=64, faults=True) as cluster:
        regions = [cluster.region(level, consistency=level) for level in ("sequential", "causal")]
        for turn in range(12):
            with contextlib.suppress(dsm.NodeLostError):  # its successor has not started yet
                cluster.faults.kill(turn % 3)
            for region in regions:
                region.at(turn % 3).add("n")
        for region in regions:
            assert everywhere(region, "n") == [12, 12, 12]


def test_removed_node_hands_its_replica_over():
    with dsm.Cluster(nodes=3, stripes=64) as cluster:
        region = cluster.region("feed", consistency="causal")
        region.at(1)["x"] = 1
        added = cluster.add_node()
        cluster.remove_node(1)
        assert region.members == (0, 3, 2)
        assert everywhere(region, "x") == [1, 1, 1]
        region["y"] = 2
        assert region.at(added).get("y", consistency="strong") == 2


def test_replicated_region_in_an_ownerless_cluster(name):
    with dsm.open(name, nodes=3) as cluster:
        region = cluster.region("feed", consistency="eventual")
        region.at(0)["x"] = 1
        assert region.at(2).wait("x", newer_than=0, timeout=20)[0] == 1


SCRIPT = """
import subprocess, sys
import dsm_native as dsm

def both(siblings):
    return [value for value, _stamp in siblings]

with dsm.Cluster(nodes=3, stripes=64, faults=True) as cluster:
    cart = cluster.region("cart", consistency="eventual", conflict=both)
    cluster.region("config", protocol="raft")
    cluster.links.partition([0], [1], [2])
    cluster.links.lose(0, 1, 0.5)
    cart.at(0)["key"], cart.at(1)["key"] = 1, 2
    subprocess.run([sys.executable, "-m", "dsm_native", "stat", cluster.name], check=True)
    cluster.links.heal()
    print(cluster.map(lambda key: cart.get(key, consistency="strong"), ["key"]))
"""


def test_others_see_a_partitioned_region_whose_conflict_function_is_a_script_s():
    output = run(SCRIPT).stdout
    assert "node 2 behind by 2" in output
    assert "link 0 → 1: cut, 50.0% lost" in output
    assert output.endswith("[[1, 2]]\n")


@pytest.mark.parametrize("lagging", [False, True])
def test_full_store_leaves_all_replicas_equal(lagging):
    with dsm.Cluster(nodes=3, stripes=64, segment_bytes=SIZE, faults=True) as cluster:
        region = cluster.region("feed", consistency="causal").at(0)
        if lagging:
            cluster.links.partition([0], [1, 2])
        stored = 0
        try:
            while True:
                region.put(stored, bytes(100_000))
                stored += 1
        except dsm.StoreFullError:
            pass
        assert stored > 50
        cluster.links.heal()
        for number in range(0, stored, 2):
            region.delete(number)
        copies = [region.at(node) for node in region.members]
        for copy in copies:
            copy.catch_up(30)
        assert [sorted(copy) for copy in copies] == [[*range(1, stored, 2)]] * 3


def test_a_writer_applies_the_backlog_before_it_calls_the_store_full():
    settings = {"segment_bytes": SIZE, "scrub_bytes_per_s": 0, "detection": NEVER_SUSPECT}
    with dsm.Cluster(nodes=3, stripes=64, faults=True, **settings) as cluster:
        stop(*(node.pid for node in cluster.nodes))
        region = cluster.region("feed", consistency="causal")
        for number in range(500):  # twice as much as the segments hold
            region["key"] = bytes([number % 256]) * 150_000
        assert everywhere(region, "key") == [region["key"]] * 3
        for node in range(3):
            cluster.faults.resume(node)


def fill(region):
    """Fill the store completely."""
    for size in (100_000, 3000, 100, 0):
        for number in range(500):
            with contextlib.suppress(dsm.StoreFullError):
                region[size, number] = bytes(size)


@pytest.mark.parametrize("level", ["sequential", "causal"])
def test_a_store_that_others_have_filled(level):
    with dsm.Cluster(nodes=3, stripes=16, segment_bytes=SIZE) as cluster:
        region, event = cluster.region("feed", consistency=level), cluster.event("done")
        region.put("first", 1, consistency="strong")
        fill(cluster.default)
        event.set()
        with cluster.lock("till"):
            assert event.is_set()
        region["in the log"] = bytes(100)  # logged without a check, and applied in the reserve
        assert region["in the log"] == bytes(100)
        for number in range(5):
            with pytest.raises(dsm.StoreFullError):
                region[number] = bytes(100)
        cluster.default.clear()
        assert set(region.keys(consistency="strong")) == {"first", "in the log"}


def test_data_lost_by_one_replica_is_restored_from_the_others():
    with dsm.Cluster(nodes=4, replication_factor=1, stripes=64, segment_bytes=SIZE) as cluster:
        region = cluster.region("feed", consistency="causal", replication_factor=5)
        for number in range(200):
            region[number] = number
        for node in region.members:
            region.at(node).catch_up()
        Segment(cluster.name, 1).empty()
        eventually(lambda: cluster.stats()["recovery"]["objects_lost"], "objects are lost")
        eventually(lambda: cluster.stats()["nodes"][1]["rebuilds"], "the segment is replaced")
        held = [dict(region.at(node).items()) for node in region.members]
        assert held == [held[0]] * 5
        assert len(held[0]) > 190, "few are lost in all five copies"
        cluster.accept_loss()
        region["more"] = 1
        assert everywhere(region, "more") == [1] * 5
        assert {*range(200)} - {*held[0]} == {n for n in range(200) if region.get(n) is None}


def test_segment_is_zeroed_while_all_replicas_are_changed():
    with dsm.Cluster(nodes=4, stripes=64, segment_bytes=SIZE) as cluster:
        levels = ("sequential", "causal", "eventual")
        regions = [cluster.region(level, consistency=level) for level in levels]
        begun, added = dict.fromkeys(levels, 0), dict.fromkeys(levels, 0)

        def work():
            for number in range(300):
                copy = regions[number % 3].at(number // 3 % 3)
                begun[copy.name] += 1
                with contextlib.suppress(dsm.CorruptError):  # if replacing it takes seconds
                    copy.add("n")
                    added[copy.name] += 1
                    copy[number] = bytes(3000)
            return cluster.stats()["nodes"][1]["rebuilds"]

        work()
        with ThreadPoolExecutor(1) as other:
            other.submit(Segment(cluster.name, 1).zero)
            eventually(work, "the segment is replaced")
        for region in regions:
            (total,) = set(everywhere(region, "n"))
            assert added[region.name] <= total <= begun[region.name]
            assert dict(region.at(0)) == dict(region.at(1)) == dict(region.at(2))


def test_strong_read_ends_when_the_last_log_record_is_corrupt():
    with dsm.Cluster(nodes=3, stripes=64, faults=True) as made:
        region = made.region("feed", consistency="causal")
        made.links.partition([0, 1], [2])
        region.at(0)["key"] = b"in the last record"
        assert Segment(made.name).flip(b"in the last record")
        brief = dsm.attach(made.name, lock_timeout=0.2)
        with brief, pytest.raises(dsm.ReplicaBehindError):
            brief.region("feed").at(2).get("key", consistency="strong")
        made.links.heal()
        assert region.at(2).get("key", consistency="strong") == b"in the last record"
