"""Consensus regions across processes: the interface, majorities, deaths, durability, traces."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import threading
import time
import xml.etree.ElementTree as ElementTree
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import psutil
import pytest
from consensus_damage import JOURNAL_END_OFFSET, find_member_state, flip_bit
from processes import ROOT, eventually, stop

import dsm_native as dsm
from dsm_native._store.regions.consensus import PROTOCOLS
from dsm_native._store.regions.trace import chart

SHORT_S = 0.3


@pytest.fixture(scope="module", params=PROTOCOLS[1:])
def protocol(request):
    return request.param


@pytest.fixture(scope="module")
def cluster(protocol):
    with dsm.Cluster(nodes=3, stripes=64, faults=True) as made:
        made.region("config", protocol=protocol)
        yield made
        assert made.check().clean


@pytest.fixture
def region(cluster):
    found = cluster.region("config")
    await_healthy(cluster, found)
    found.clear()
    yield found
    cluster.links.heal()


def await_healthy(cluster, region, idle=True):
    """Waits until every node serves, and every member is driven, and no request waits."""
    end = time.monotonic() + 30
    while time.monotonic() < end:
        alive = all(node.state == "alive" for node in cluster.nodes)
        status = region.status()
        busy = idle and status.requests
        if alive and not status.unresponsive and not busy and region.members == (0, 1, 2):
            return
        time.sleep(0.02)
    raise AssertionError(f"{cluster.nodes}, {region.status()}")


def test_coroutines_store_together(region):
    before = region.status().decided

    async def store():
        await asyncio.gather(*(region.put_async(i, str(i)) for i in range(300)))
        await region.put_async(0, "again")
        refused, stored = await asyncio.gather(
            region.put_async(1, lambda: None), region.put_async(300, ""), return_exceptions=True
        )
        assert isinstance(refused, AttributeError | pickle.PicklingError)  # the latter from 3.14
        assert stored is None

    asyncio.run(store())
    assert dict(region.items()) == {i: str(i) for i in range(1, 300)} | {0: "again", 300: ""}
    assert region.status().decided == before + 302


def test_consensus_region_behaves_like_other_regions(region):
    first = region.put("a", 1)
    second = region.put("a", 2)
    assert second > first
    assert region.get_versioned("a") == (2, second)
    with pytest.raises(dsm.VersionConflictError):
        region.put("a", 3, if_version=first)
    assert region.put("a", 3, if_version=second) > second
    assert (region.add("n", 5), region.add("n", -2)) == (5, 3)
    assert region.apply("n", lambda value: value * 2)[0] == 6
    assert (region.pop("a"), region.pop("a", None), region.setdefault("s", 4)) == (3, None, 4)
    region["long"] = b"x" * 100_000
    assert region["long"] == b"x" * 100_000
    assert sorted(region) == ["long", "n", "s"]
    assert region.get_many(["n", "missing"]) == [6, None]
    with pytest.raises(dsm.KeyNotFoundError):
        region.delete("a")


def test_status_counts_the_decisions(region):
    before = region.status()
    for number in range(10):
        region["x"] = number
    after = region.status()
    assert after.decided == after.applied == before.decided + 10
    assert after.unresponsive == ()
    while region.status().requests:  # the member counts a decision after it reports it
        time.sleep(0.001)


def test_batch_is_decided_together(region):
    region.put_many((number % 700, number) for number in range(3000))
    assert len(region) == 700
    assert region[99] == 2899
    region.put_many({})
    region.put_many({"a": 1})
    assert region["a"] == 1


def test_batch_that_times_out_is_withdrawn(cluster, region):
    region["x"] = "before"
    cluster.links.partition([0], [1, 2])
    with pytest.raises(dsm.UnreachableError, match="Some items may be stored"):
        region.at(0).put_many([("x", number) for number in range(300)], timeout=SHORT_S)
    region.at(1).put("x", "after", timeout=20)
    cluster.links.heal()
    region.at(0).put("behind what member 0 still proposes", 1, timeout=20)
    assert region["x"] == "after"


def test_clients_of_a_hung_node_continue():
    never = dsm.Detection(suspect_ms=600_000, timeout_ms=1_200_000)
    with dsm.Cluster(nodes=3, stripes=64, faults=True, detection=never) as made:
        regions = [made.region(name, protocol=name).at(2) for name in PROTOCOLS[1:]]
        for region in regions:
            region["x"] = 1
            await_healthy(made, region)

        stop(made.nodes[2].pid)
        assert all(region.put("x", 2, timeout=20) for region in regions)
        made.faults.resume(2)


def test_all_members_see_the_same(region):
    region.update({number: number for number in range(50)})
    held = dict(region.items())
    for node in region.members:
        assert dict(region.at(node).items()) == held


def test_a_side_without_majority_refuses_and_changes_nothing(cluster, region):
    region["x"] = "before"
    alone, others = region.at(0), region.at(1)
    alone.get("x")
    for other in (1, 2):
        cluster.links.cut(0, other)
    with pytest.raises(dsm.UnreachableError, match=r"[Nn]othing was changed"):
        alone.put("x", "alone", timeout=SHORT_S)
    assert others.put("x", "majority", timeout=10)
    assert others["x"] == "majority"
    assert alone.get("x", consistency="sequential") == "before"
    assert alone.wait("x", newer_than=0, consistency="sequential")[0] == "before"
    brief = dsm.attach(cluster.name, lock_timeout=SHORT_S)
    with pytest.raises(dsm.UnreachableError, match="no majority"):
        brief.region("config").at(0).get("x")
    brief.close()
    cluster.links.heal()
    assert alone["x"] == others["x"] == "majority"


def test_nodes_sleep_while_a_replica_is_cut_off(cluster, region):
    def used():
        return sum(sum(psutil.Process(node.pid).cpu_times()[:2]) for node in cluster.nodes)

    def rest():
        before = used()
        time.sleep(0.5)
        return used() - before < 0.1

    cluster.links.partition([0, 1], [2])
    region.at(0).put("x", 1, timeout=20)
    eventually(rest, "they take less than a fifth of a processor")


def test_nothing_is_lost_nor_done_twice_while_members_are_killed(cluster, region):
    await_healthy(cluster, region)
    sums, going = [], threading.Event()

    def count():
        mine = 0
        while not going.is_set():
            region.add("n", timeout=30)
            mine += 1
        sums.append(mine)

    threads = [threading.Thread(target=count) for _ in range(3)]
    for thread in threads:
        thread.start()
    for node in (0, 1, 2):
        time.sleep(0.1)
        cluster.faults.kill(node)
        cluster.faults.wait_for_recovery()
        await_healthy(cluster, region, idle=False)
    going.set()
    for thread in threads:
        thread.join()
    assert region["n"] == sum(sums)


def test_region_continues_after_all_nodes_are_killed_at_once(cluster, region):
    await_healthy(cluster, region)
    region["kept"] = 1
    for node in (0, 1, 2):
        cluster.faults.kill(node)
    assert region.put("after", 2, timeout=30)
    assert (region["kept"], region["after"]) == (1, 2)
    await_healthy(cluster, region)


def test_removed_node_passes_its_replica_slot_on():
    with dsm.Cluster(nodes=4, stripes=64) as made:
        region = made.region("config", protocol="raft")
        region["x"] = 1
        made.remove_node(1)
        assert region.members == (0, 3, 2)
        region["x"] = 2
        assert region["x"] == 2
        assert made.add_node() == 1
        region["x"] = 3
        assert region.at(1)["x"] == 3


@pytest.mark.parametrize("kind", ["raft", "paxos", "custom_protocol:Synod"])
def test_a_member_that_lost_its_vote_is_unresponsive_until_it_is_readmitted(monkeypatch, kind):
    monkeypatch.syspath_prepend(str(ROOT / "examples"))
    with dsm.Cluster(nodes=3, stripes=64, faults=True, lock_timeout=30) as made:
        region = made.region("config", protocol=kind)
        made.links.partition([0, 1], [2])  # so that member 1 has voted
        assert region.at(0).add("n") == 1
        region.at(1)["first of seat 1"] = 1
        made.links.heal()
        await_healthy(made, region)
        before = made.nodes[1].incarnation
        stop(made.nodes[1].pid)  # so that it does not vote again before its end
        flip_bit(made, find_member_state(made, "first of seat 1") + JOURNAL_END_OFFSET + 1)
        with contextlib.suppress(dsm.NodeLostError):  # it held a lock, and was found hung
            made.faults.kill(1)
        eventually(
            lambda: made.nodes[1].incarnation > before and made.nodes[1].state == "alive",
            "it is replaced",
        )
        assert region.add("n") == 2
        made.links.partition([0, 1], [2])
        with pytest.raises(dsm.UnreachableError):
            region.at(0).add("n", timeout=1)
        eventually(lambda: region.status().unresponsive == (1,), "its member has read its state")
        region.readmit()
        assert (region.at(1)["n"], region.at(0).add("n")) == (2, 3)


def test_leadership_can_be_transferred(cluster, region, protocol):
    await_healthy(cluster, region)
    if protocol != "raft":
        with pytest.raises(dsm.UsageError, match="raft"):
            region.transfer(1)
        return
    for node in (1, 2, 0):
        region.transfer(node, timeout=20)
        assert region.status().leader == node
        assert region.put("x", node)
    with pytest.raises(dsm.UsageError, match="member|one of"):
        region.transfer(9)


def test_messages_can_be_watched_and_drawn(cluster, region):
    seen = []

    def watch():
        with ThreadPoolExecutor(1) as other:
            listening = other.submit(seen.extend, region.trace(0.3))
            while not wait([listening], 0.05).done:
                region.put("seen", 1)
        listening.result()
        return seen

    eventually(watch, "a put falls into the time of a trace")
    assert {message.source for message in seen} <= {0, 1, 2}
    assert all(message.received is None or message.received >= message.sent for message in seen)
    drawn = ElementTree.fromstring(chart(seen, "a & b"))
    assert len(drawn.findall("{http://www.w3.org/2000/svg}line")) >= len(seen)


def test_region_is_restored_from_a_checkpoint(cluster, region, tmp_path):
    region.update(a=1, b=[2])
    cluster.checkpoint(tmp_path / "saved")
    protocol = type(region).__name__
    with dsm.restore(tmp_path / "saved") as other:
        again = other.region("config")
        assert type(again).__name__ == protocol
        assert dict(again.items()) == {"a": 1, "b": [2]}
        again["c"] = 3
        assert again["c"] == 3


@pytest.mark.parametrize(
    ("settings", "match"),
    [
        ({"protocol": "gossip"}, "raft"),
        ({"protocol": "raft", "consistency": "causal"}, "strong"),
        ({"protocol": "raft", "conflict": "first_write_wins"}, "order"),
        ({"protocol": "__main__:Class"}, "module that nodes can import"),
        ({"protocol": "nowhere:Class"}, "cannot import"),
        ({"protocol": "raft", "replication_factor": 9}, "9"),
    ],
)
def test_invalid_settings_are_refused(cluster, settings, match):
    with pytest.raises(dsm.UsageError, match=match):
        cluster.region("other", **settings)
    assert "other" not in cluster.regions


def test_protocol_is_a_setting_of_the_region(cluster, region):
    assert cluster.region("config", consistency="strong").consistency == "strong"
    with pytest.raises(dsm.UsageError, match="protocol="):
        cluster.region("config", protocol="direct")
    with pytest.raises(dsm.UsageError, match="protocol='direct'"):
        cluster.region("default", protocol="raft")


class Raises:
    """A protocol that fails at its first message."""

    def __init__(self, node, durable, seed, now):
        pass

    def step(self, message, now):
        raise ValueError("as it was written")

    def tick(self, now):
        from dsm_native.testing import NOTHING

        return NOTHING


def test_protocol_that_raises_affects_only_its_region(monkeypatch, capfd):
    monkeypatch.syspath_prepend(str(Path(__file__).parent))
    with dsm.Cluster(nodes=3, stripes=64) as made:
        broken = made.region("broken", protocol="test_consensus:Raises")
        with pytest.raises(dsm.UnreachableError):
            broken.put("x", 1, timeout=SHORT_S)
        told = []
        eventually(
            lambda: told.append(capfd.readouterr().err) or "as it was written" in "".join(told),
            "its nodes have imported this module, and asked the class",
        )
        eventually(lambda: broken.status().unresponsive, "it is silent")
        sound = made.region("sound", protocol="raft")
        sound["x"] = 1
        assert sound["x"] == 1
