"""A checkpoint has every acknowledged write or fails, and a restored region behaves as before."""

from __future__ import annotations

import enum
import io
import os
import signal
import sys
import time
import types

import pytest
from processes import ROOT, TIMEOUT_S, eventually, run
from segments import KEYS, Segment, create_filled_cluster, needle, value_of

import dsm_native as dsm
from dsm_native._store.checkpoints import checkpoint

KINDS = {
    "sequential": {"consistency": "sequential"},
    "causal": {"consistency": "causal"},
    "eventual": {"consistency": "eventual"},
    "raft": {"protocol": "raft"},
    "paxos": {"protocol": "paxos"},
    "two_phase_commit": {"protocol": "two_phase_commit"},
    "custom": {"protocol": "custom_protocol:Synod"},
}


def saved(cluster):
    stream = io.BytesIO()
    cluster.checkpoint(stream)
    stream.seek(0)
    return stream


def test_restored_regions_retain_clocks_versions_and_deletions(monkeypatch):
    before = {}
    with monkeypatch.context() as patch, dsm.Cluster(nodes=3) as cluster:
        patch.syspath_prepend(str(ROOT / "examples"))  # the restored nodes must find it again
        for name, settings in KINDS.items():
            region = cluster.region(name, **settings)
            deleted = region.put("deleted", 1)
            del region["deleted"]
            before[name] = deleted, region.put("present", 2), region.vector_clock
        stream = saved(cluster)
    with dsm.restore(stream) as cluster:
        for name, (deleted, present, clock) in before.items():
            region = cluster.region(name)
            for home in map(region.at, region.members):
                assert clock <= home.vector_clock, name
                assert home.wait("deleted", newer_than=deleted, timeout=0) == (None, 0), name
                assert home.get_versioned("present") == (2, present), name
            assert region.put("present", 3, timeout=TIMEOUT_S) > present
            assert region["present"] == 3


def test_checkpoint_fails_if_a_cut_link_hides_dropped_updates():
    with dsm.Cluster(nodes=3, faults=True) as cluster:
        region = cluster.region("likes", consistency="eventual", anti_entropy_interval=None)
        cluster.faults.drop_updates(region, node=0, count=1)
        region.at(1)["key"] = "acknowledged"
        region.at(0).catch_up()
        cluster.links.partition([0], [1, 2])
        with pytest.raises(dsm.ReplicaBehindError, match="dropped updates"):
            saved(cluster)
        cluster.links.heal()
        stream = saved(cluster)
    with dsm.restore(stream) as cluster:
        assert cluster.region("likes")["key"] == "acknowledged"


def test_checkpoint_does_not_save_a_partly_repaired_replica(monkeypatch):
    count = 30_000  # far more than a log holds
    set_point = checkpoint._open_between_transactions
    never = dsm.Detection(suspect_ms=600_000, timeout_ms=1_200_000)
    with dsm.Cluster(nodes=3, faults=True, detection=never) as cluster:
        feed = cluster.region("feed", consistency="causal")
        feed.at(0)["start"] = True
        first, *others = feed.members

        def set_point_during_repair(*arguments):
            monkeypatch.undo()
            cluster.links.partition([first], others)
            feed.at(others[0]).put_many((number, True) for number in range(count))
            cluster.links.heal()
            copy, deadline = feed._replica_regions()[0], time.monotonic() + TIMEOUT_S
            while len(copy) < 2:  # a sleep could miss the repair
                assert time.monotonic() < deadline
            return set_point(*arguments)

        monkeypatch.setattr(checkpoint, "_open_between_transactions", set_point_during_repair)
        stream = saved(cluster)
    with dsm.restore(stream) as cluster:
        assert len(cluster.region("feed")) == count + 1


def read_all(cluster):
    found = []
    for index in range(KEYS):
        try:
            found.append(cluster.default.get(f"key {index}") == value_of(index) or "wrong")
        except dsm.NoReplicasAvailableError:
            found.append("lost")
    return found


@pytest.mark.parametrize("damage", ["value", "segment"])
def test_keys_that_were_lost_are_still_lost_after_a_restore(damage):
    with create_filled_cluster(2, 1) as cluster:
        if damage == "value":
            assert any(Segment(cluster.name, node).flip_all(needle(3)) for node in (0, 1))
        else:
            Segment(cluster.name, 0).zero()
            read_all(cluster)  # finds the damage
            eventually(lambda: cluster.stats()["nodes"][0]["rebuilds"], "the segment is rebuilt")
        before, losses = read_all(cluster), cluster.lost()
        assert set(before) == {True, "lost"}
        stream = saved(cluster)
    with dsm.restore(stream) as cluster:
        assert read_all(cluster) == before
        assert cluster.lost() == losses
        cluster.accept_loss()
        assert "lost" not in read_all(cluster)


RESTORE = """import sys, dsm_native as dsm
with dsm.restore(sys.argv[1]) as cluster:
    cluster.checkpoint(sys.argv[2])"""


def test_restore_needs_no_class_of_a_key(tmp_path, monkeypatch):
    module = types.ModuleType("plans")
    plan = module.Plan = enum.Enum("Plan", "FREE PAID", module="plans")
    monkeypatch.setitem(sys.modules, "plans", module)
    expected = {plan.FREE: 1, (plan.PAID, 7): plan.PAID, True: 3, 2.5: 4}
    stored = {}

    def open_all(cluster):
        return [
            cluster.region("plain"),
            cluster.region("causal", consistency="causal"),
            cluster.region("expiring", ttl=3600),
            cluster.cache("bounded", maxsize=100),
            cluster.cache("dirty", save=stored.__setitem__, write="back", flush_delay=3600),
        ]

    with dsm.Cluster(nodes=1) as cluster:
        for region in open_all(cluster):
            region.update(expected)
        cluster.cache("loaded", load=str).get(plan.FREE)
        cluster.checkpoint(tmp_path / "first")
    result = run(RESTORE, str(tmp_path / "first"), str(tmp_path / "second"))
    assert result.returncode == 0, result.stderr
    stored.clear()
    with dsm.restore(tmp_path / "second") as cluster:
        assert [dict(region.items()) for region in open_all(cluster)] == [expected] * 5
    assert stored == expected


def test_cache_survives_the_rebuild_of_a_killed_node():
    with dsm.Cluster(nodes=3, recovery="rebuild") as cluster:
        cache, expected = cluster.cache("sessions"), {key: key for key in range(300)}
        cache.update(expected)
        os.kill(cluster.nodes[0].pid, signal.SIGKILL)
        eventually(lambda: any(e.kind == "rebuild_done" for e in cluster.events()), "a rebuild")
        assert dict(cache.items()) == expected
