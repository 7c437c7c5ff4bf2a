"""A node becomes the coordinator when the owner is dead or stopped, and may be killed too."""

from __future__ import annotations

import os
import signal
import time

import pytest
from members import FAST_DETECTION, NEVER_SUSPECT, failures_of_pid, kinds, serving
from processes import await_removal, eventually, expect_line, kill_nodes, node_pids, started

import dsm_native as dsm

DETACHED = """
import sys, time
import dsm_native as dsm
cluster = dsm.Cluster(nodes=3, replication_factor=2, name=sys.argv[1], stripes=64, detach=True,
                      detection=eval("dsm." + sys.argv[2]),
                      faults=True)
cluster.default.update({n: n for n in range(200)})
print("ready", flush=True)
sys.stdin.readline()
"""


@pytest.fixture(params=["killed", "left"])
def ownerless(request, name, detection):
    with started(DETACHED, name, repr(detection)) as owner:
        expect_line(owner, "ready")
        if request.param == "left":
            owner.stdin.write("\n")
            owner.stdin.flush()
            assert owner.wait(20) == 0
        else:
            owner.kill()
            owner.wait(20)
    with dsm.attach(name) as cluster:
        yield cluster
        cluster._handle.stop()
        cluster._handle.unlink()
    await_removal(name)


def test_nodes_of_an_ownerless_cluster_are_replaced(ownerless):
    for node, incarnation in ((0, 2), (1, 2), (0, 3), (2, 2)):  # the coordinator among them
        ownerless.faults.kill(node)
        eventually(lambda n=node, i=incarnation: serving(ownerless, n, i), f"node {node} serves")
    assert ownerless.default.get_many(range(200)) == list(range(200))
    eventually(lambda: len(node_pids(ownerless.name)) == 3, "one process for each node")
    assert ownerless.check().clean


def test_where_deaths_are_only_reported_an_added_node_is_started(name):
    script = DETACHED.replace("faults=True", "faults=True, recovery='none'")
    with started(script, name, repr(NEVER_SUSPECT)) as owner:
        expect_line(owner, "ready")
        owner.kill()
        owner.wait(20)
    with dsm.attach(name) as cluster:
        try:
            cluster.faults.kill(2)
            assert cluster.add_node() == 3
            cluster.remove_node(2, timeout=20)
            assert [node.id for node in cluster.nodes] == [0, 1, 3]
            assert cluster.default.get_many(range(200)) == list(range(200))
            cluster.faults.kill(3)
            told = ["dead", "exited", "joined", "repaired"]
            eventually(lambda: sorted(kinds(cluster.events(), 3)) == told, "its end is told")
            time.sleep(0.3)  # ten heartbeats, each of which could start it
            assert cluster.nodes[2].incarnation == 1
            assert sorted(kinds(cluster.events(), 3)) == told
        finally:
            cluster._handle.stop()
            cluster._handle.unlink()


def test_the_coordinator_and_others_die_at_once(ownerless):
    ownerless.faults.kill(0)
    ownerless.faults.kill(1)
    ownerless.faults.wait_for_recovery()
    eventually(lambda: len(node_pids(ownerless.name)) == 3, "one process for each node")
    assert [info.incarnation for info in ownerless.nodes] == [2, 2, 1]


@pytest.mark.sampled(1)
def test_the_coordinator_dies_while_it_replaces(ownerless):
    """At any point of a successor's start, the next coordinator continues, and never starts two."""
    for round_ in range(12):
        incarnations = [info.incarnation for info in ownerless.nodes]
        ownerless.faults.kill(1)
        time.sleep(round_ * 0.012)
        ownerless.faults.kill(0)
        for node in (0, 1):
            eventually(
                lambda n=node, i=incarnations[node] + 1: serving(ownerless, n, i),
                f"node {node} serves again in round {round_}",
            )
        eventually(
            lambda: [info.state for info in ownerless.nodes] == ["alive"] * 3, "all are alive"
        )
    eventually(lambda: len(node_pids(ownerless.name)) == 3, "one process for each node")
    assert ownerless.default.get_many(range(200)) == list(range(200))
    assert ownerless.check().clean


@pytest.mark.parametrize("detection", [FAST_DETECTION])
def test_a_hung_coordinator_is_fenced_by_the_next(ownerless):
    pid = ownerless.faults.pause(0)
    eventually(lambda: failures_of_pid(ownerless, pid), "the coordinator is fenced")
    (failure,) = failures_of_pid(ownerless, pid)
    eventually(lambda: serving(ownerless, 0, failure.incarnation + 1), "it is replaced")
    assert (failure.node, failure.detected_by) == (0, "heartbeat")


def test_a_busy_coordinator_replaces_all_the_same(name):
    """The coordinator computes while holding the GIL. Its service thread starts the successor."""
    source = DETACHED.replace(
        'print("ready"',
        """
def hold(_):
    import ctypes
    ctypes.PyDLL(None).sleep(60)
cluster.submit(hold, 0, node=0)
time.sleep(0.5)
print("ready\"""",
    )
    with started(source, name, repr(NEVER_SUSPECT)) as owner:
        expect_line(owner, "ready")
        owner.kill()
        owner.wait(20)
        # Leaving the outer block waits for the end of the output, which the busy node holds open.
        with dsm.attach(name) as cluster:
            cluster.faults.kill(1)
            eventually(lambda: serving(cluster, 1, 2), "node 1 serves again")
            cluster._handle.stop()
            kill_nodes(name)  # node 0 still holds its interpreter
            cluster._handle.unlink()
    await_removal(name)


def test_the_stopped_owner_of_a_cluster_keeps_it(name):
    """It is never replaced while it lives; nodes that hang meanwhile are fenced by a node."""
    with started(DETACHED, name, repr(FAST_DETECTION)) as owner:
        expect_line(owner, "ready")
        with dsm.attach(name) as cluster:
            os.kill(owner.pid, signal.SIGSTOP)
            time.sleep(0.5)
            pid = cluster.faults.pause(1)
            eventually(lambda: failures_of_pid(cluster, pid), "the hung node is fenced")
            assert failures_of_pid(cluster, pid)[0].detected_by == "heartbeat"
            os.kill(owner.pid, signal.SIGCONT)
            eventually(lambda: serving(cluster, 1, 2), "the owner has replaced it")
            eventually(lambda: len(node_pids(name)) == 3, "one process for each node")
            cluster._handle.stop()
            cluster._handle.unlink()
    await_removal(name)


@pytest.mark.parametrize("detection", [FAST_DETECTION])
@pytest.mark.sampled(1)
def test_a_coordinator_that_hangs_as_soon_as_it_has_joined(ownerless):
    """Its first heartbeat is due once it has joined, even before its service thread starts."""
    for _ in range(5):
        (before,) = (info.pid for info in ownerless.nodes if info.id == 0)
        ownerless.faults.kill(0)
        successor = before
        while successor == before:  # without a pause: as early as it can be
            (successor,) = (info.pid for info in ownerless.nodes if info.id == 0)
        os.kill(successor, signal.SIGSTOP)
        eventually(
            lambda s=successor: all(i.pid != s and i.state == "alive" for i in ownerless.nodes),
            "it is fenced and replaced",
        )
        assert [failure.detected_by for failure in failures_of_pid(ownerless, successor)] == [
            "heartbeat"
        ]
