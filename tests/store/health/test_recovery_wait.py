"""What holds when `faults.kill` and `faults.wait_for_recovery` return. No test here polls."""

from __future__ import annotations

import os
import signal

import pytest
from members import NEVER_SUSPECT, kinds, node_of

import dsm_native as dsm

SETTINGS = {"faults": True, "stripes": 16, "detection": NEVER_SUSPECT}
DATA = {number: number for number in range(100)}


@pytest.mark.parametrize("recovery", ["takeover", "rebuild"])
def test_killed_node_is_recorded_and_then_replaced(name, recovery):
    with dsm.Cluster(3, name=name, recovery=recovery, **SETTINGS) as cluster:
        cluster.default.update(DATA)
        for count in (1, 2, 3):
            pid = cluster.faults.kill(1)
            assert [failure.pid for failure in cluster.failures()][count - 1 :] == [pid]
            assert (pid, "alive") not in [(node.pid, node.state) for node in cluster.nodes]
            cluster.faults.wait_for_recovery()
            assert cluster.failures()[-1].successor == node_of(cluster, 1).incarnation == count + 1
            assert kinds(cluster.events()).count("rebuild_done") == count * (recovery == "rebuild")
            assert cluster.rebalancing.done
        assert cluster.check().clean
        assert dict(cluster.default) == DATA


def test_last_node_of_an_opened_cluster_is_recorded_and_restarted(name):
    with dsm.open(name, nodes=1, **SETTINGS) as cluster:
        cluster.faults.wait_for_recovery()
        pid = cluster.faults.kill(0)
        assert [failure.pid for failure in cluster.failures()] == [pid]
        cluster.faults.wait_for_recovery()
        assert (cluster.nodes[0].state, cluster.nodes[0].incarnation) == ("alive", 2)


def test_kill_by_the_program_is_awaited_without_fault_injection(name):
    with dsm.Cluster(1, name=name, stripes=16) as cluster:
        for incarnation in (2, 3, 4):
            os.kill(cluster.nodes[0].pid, signal.SIGKILL)
            cluster.faults.wait_for_recovery()
            assert cluster.failures()[-1].successor == incarnation


def test_timeout_names_a_paused_node_but_not_one_that_will_never_return(name):
    with dsm.Cluster(2, name=name, recovery="none", **SETTINGS) as cluster:
        cluster.faults.kill(0)
        pid = cluster.faults.pause(1)
        try:
            with pytest.raises(TimeoutError, match=rf"0.05 s: node 1 \(pid {pid}\) is .*paused\."):
                cluster.faults.wait_for_recovery(timeout=0.05)
        finally:
            cluster.faults.resume(1)
        cluster.faults.wait_for_recovery()
        assert [node.state for node in cluster.nodes] == ["dead", "alive"]
        with pytest.raises(dsm.UsageError, match="timeout"):
            cluster.faults.wait_for_recovery(timeout=-1)


@pytest.mark.parametrize("nodes", [1, 2])
def test_unlinked_segment_is_replaced(name, nodes):
    with dsm.Cluster(nodes, name=name, **SETTINGS) as cluster:
        cluster.default.update(DATA)
        segment = cluster.faults.unlink(0)
        cluster.faults.wait_for_recovery()
        assert os.path.exists(f"/dev/shm/{segment}")
        assert [node.id for node in cluster.nodes] == list(range(nodes))
        assert dict(cluster.default) == DATA


def test_lost_objects_are_refilled_from_their_checkpoint(name, tmp_path):
    settings = SETTINGS | {"replication_factor": 1, "recover_from": tmp_path}
    with dsm.Cluster(2, name=name, **settings) as cluster:
        cluster["key"] = bytes(100)
        cluster.checkpoint(tmp_path)
        cluster.faults.corrupt_object(cluster.default, "key")
        cluster.check(repair=True)
        cluster.faults.wait_for_recovery()
        assert cluster["key"] == bytes(100)
