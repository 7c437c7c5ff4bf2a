"""Consensus regions make progress: with a stopped member, slow links, a full store, lost state."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import struct
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from campaigns import choose_seed
from consensus_damage import corrupt_control
from members import LONG_TIMEOUTS
from processes import ROOT, TIMEOUT_S, eventually, stop

import dsm_native as dsm
from dsm_native.testing import NOTHING, Outputs

SYNOD = "custom_protocol:Synod"
PROTOCOLS = ("raft", "paxos", "two_phase_commit", SYNOD)
LONG = os.environ.get("DSM_LONG") == "1"
TWO_ELECTION_TIMEOUTS_S = 1.2
LOAD = """import sys, dsm_native as dsm
region = dsm.attach(sys.argv[1]).region("r").at(0)
while True:
    region.put_many(dict.fromkeys(range(400), 1), timeout=60)"""


@pytest.fixture(autouse=True)
def importable_protocols(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "examples"))
    monkeypatch.syspath_prepend(str(Path(__file__).parent))


def count_objects(cluster, *regions):
    """Count the objects of all nodes, once every replica of the regions has applied its log."""
    for region in regions:
        for node in region.members:
            region.at(node).catch_up(TIMEOUT_S)
    return sum(node.objects for node in cluster.nodes)


def fill_store(cluster):
    filler, keys = cluster.region("filler"), itertools.count()
    for size in (1 << 20, 1 << 16, 4096, 900, 400, 200, 100, 60, 30, 8, 0):
        refusals = 0
        while refusals < 200:
            try:
                filler[next(keys)] = bytes(size)
            except dsm.StoreFullError:
                refusals += 1
    return filler


@pytest.mark.long
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_stopped_member_never_halts_the_others(protocol):
    """The stopped member is never replaced, so a lock that it held would block the put for good."""
    seed = choose_seed()
    print("seed", seed)
    chance, waits = random.Random(seed), []
    with dsm.Cluster(nodes=3, faults=True, detection=LONG_TIMEOUTS) as cluster:
        region = cluster.region("r", protocol=protocol)
        load = subprocess.Popen([sys.executable, "-c", LOAD, cluster.name])
        try:
            region.wait(399, newer_than=0, timeout=TIMEOUT_S)
            for number in range(int(os.environ.get("DSM_STOPS", 1000 if LONG else 4))):
                time.sleep(chance.random() * 0.004)
                stopped, other = chance.sample(range(3), 2)
                stop(cluster.nodes[stopped].pid)
                start = time.monotonic()
                region.at(other).put("key", number, timeout=TIMEOUT_S)
                waits.append(time.monotonic() - start)
                assert region.at(3 - stopped - other)["key"] == number
                cluster.faults.resume(stopped)
            assert load.poll() is None
        finally:
            load.kill()
            load.wait()
    print(f"{protocol}: {len(waits)} stops, longest wait {max(waits):.3f} s")
    if LONG:  # the full campaign has the machine to itself
        assert max(waits) < TWO_ELECTION_TIMEOUTS_S


@pytest.mark.long
@pytest.mark.parametrize("delay_ms", [20, 100, 250, 500] if LONG else [500])
def test_three_writers_are_decided_on_slow_links(delay_ms):
    def write(region, node):
        start = time.monotonic()
        for number in range(5 if LONG else 1):
            assert region.at(node).add(node, timeout=TIMEOUT_S) == number + 1
        return time.monotonic() - start

    with dsm.Cluster(nodes=3, stripes=16, faults=True) as cluster, ThreadPoolExecutor(12) as pool:
        regions = [cluster.region(f"r{i}", protocol=name) for i, name in enumerate(PROTOCOLS)]
        for region in regions:
            region.put("ready", 1, timeout=TIMEOUT_S)
        for link in itertools.combinations(range(3), 2):
            cluster.links.delay(*link, ms=delay_ms)
        writers = [[pool.submit(write, region, node) for node in range(3)] for region in regions]
        for protocol, three in zip(PROTOCOLS, writers, strict=True):
            print(protocol, delay_ms, [round(writer.result(), 2) for writer in three])


def test_raft_elects_a_leader_on_slow_links():
    with dsm.Cluster(nodes=3, stripes=16, faults=True, detection=LONG_TIMEOUTS) as cluster:
        region = cluster.region("r", protocol="raft")
        region["key"] = 0
        leader = region.status().leader or 0
        for link in itertools.combinations(range(3), 2):
            cluster.links.delay(*link, ms=500 if LONG else 200)
        stop(cluster.nodes[leader].pid)
        assert region.at((leader + 1) % 3).put("key", 1, timeout=TIMEOUT_S)
        cluster.faults.resume(leader)


def test_deletes_work_in_a_full_store():
    with dsm.Cluster(nodes=3, stripes=16, segment_bytes=16 << 20) as cluster:
        regions = [cluster.region(f"r{i}", protocol=name) for i, name in enumerate(PROTOCOLS)]
        regions.append(cluster.region("sequential", consistency="sequential"))
        for region in regions:
            region.put_many({"small": 1, "large": bytes(200_000), "other": 2}, timeout=TIMEOUT_S)
        fill_store(cluster)
        for key in ("small", "large"):
            for region in regions:
                with pytest.raises(dsm.StoreFullError):
                    region.put("new", bytes(4 << 20))
                region.delete(key, timeout=TIMEOUT_S)
        for region, node in itertools.product(regions, range(3)):
            assert dict(region.at(node).items(consistency="strong")) == {"other": 2}


class LargeStateNode:
    """Persists 40 KB with each decision, and checks after a restart that all of it is intact."""

    def __init__(self, node, durable, seed, now):
        self.count = len(durable)
        assert list(durable.items()) == [(i, bytes([i]) * 40_000) for i in range(self.count)]

    def step(self, message, now):
        write = self.count, bytes([self.count]) * 40_000
        self.count += 1
        return Outputs(persist=(write, ("gone", 1), ("gone", None)), apply=(message.body,))

    def tick(self, now):
        return NOTHING


def test_large_state_spills_survives_a_kill_and_is_freed_by_readmit():
    with dsm.Cluster(nodes=3, stripes=16, segment_bytes=16 << 20, faults=True) as cluster:
        region = cluster.region("r", protocol=f"{Path(__file__).stem}:LargeStateNode").at(0)
        region.add("n", timeout=TIMEOUT_S)
        before = count_objects(cluster, region)
        # Any member may decide an overdue request, so there are enough to fill all three journals.
        for _ in range(20):
            region.add("n", timeout=TIMEOUT_S)
        assert count_objects(cluster, region) > before + 8
        cluster.faults.kill(0)
        cluster.faults.wait_for_recovery()
        eventually(lambda: not region.status().unresponsive, "its member has loaded its state")
        region.readmit(TIMEOUT_S)
        assert count_objects(cluster, region) <= before
        assert region["n"] == 21


def test_members_that_cannot_save_their_state_blame_the_store():
    with dsm.Cluster(nodes=3, stripes=16, segment_bytes=16 << 20) as cluster:
        region = cluster.region("r", protocol=f"{Path(__file__).stem}:LargeStateNode")
        region.put("key", 1, timeout=TIMEOUT_S)
        filler = fill_store(cluster)

        def reports_full_store():
            try:
                with contextlib.suppress(dsm.KeyNotFoundError):
                    region.delete("missing", timeout=TIMEOUT_S)
            except dsm.StoreFullError:
                return True

        eventually(reports_full_store, "the journals are full")
        filler.clear()
        eventually(lambda: not reports_full_store(), "the members continue")


def test_decided_entries_and_old_epochs_take_no_memory():
    with dsm.Cluster(nodes=3, stripes=16) as cluster:
        regions = [cluster.region(f"r{i}", protocol=name) for i, name in enumerate(PROTOCOLS)]
        for region in regions:
            region.put("key", 0, timeout=TIMEOUT_S)
        before = count_objects(cluster, *regions)
        for region in regions:
            for number in range(1500):
                region.put("key", number, timeout=TIMEOUT_S)
            region.readmit(TIMEOUT_S)
            region.put("key", 0, timeout=TIMEOUT_S)
        assert count_objects(cluster, *regions) == before


def test_two_phase_commit_replaces_a_corrupt_decision_record():
    with dsm.Cluster(nodes=3, stripes=16) as cluster:
        region = cluster.region("r", protocol="two_phase_commit").at(1)
        eventually(lambda: not region.status().unresponsive, "all members have started")
        for _ in range(77):
            region.add("n")
        # A step has its number, and then the request count of each of five members.
        corrupt_control(cluster, struct.pack("=5Q", 0, 77, 0, 0, 0))
        assert region.add("n", timeout=TIMEOUT_S) == 78
        assert not region.status().unresponsive


def test_the_request_of_a_killed_client_reaches_every_replica():
    with dsm.Cluster(nodes=3, stripes=16, faults=True) as cluster:
        region = cluster.region("r", protocol="paxos")
        region["key"] = 0
        cluster.links.partition([0], [1], [2])
        program = "import sys, dsm_native as dsm; dsm.attach(sys.argv[1]).region('r')['key'] = 1"
        with subprocess.Popen([sys.executable, "-c", program, cluster.name]) as client:
            eventually(lambda: region.status().requests, "its request waits")
            client.kill()
        cluster.links.heal()
        replicas = [region.at(node) for node in range(3)]
        eventually(
            lambda: all(replica.get("key", consistency="sequential") == 1 for replica in replicas),
            "the applier has done the client's part",
        )
