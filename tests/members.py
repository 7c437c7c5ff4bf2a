"""Helpers that query a cluster's live nodes and recorded events."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import dsm_native as dsm

# FAST_DETECTION detects a hung node quickly. On a loaded machine, it may also kill a healthy one.
FAST_DETECTION = dsm.Detection(heartbeat_ms=20, suspect_ms=200, timeout_ms=600)
NEVER_SUSPECT = dsm.Detection(heartbeat_ms=20, suspect_ms=600_000, timeout_ms=700_000)
SUSPECT_ONLY = dsm.Detection(heartbeat_ms=20, suspect_ms=200, timeout_ms=700_000)
LONG_TIMEOUTS = dsm.Detection(suspect_ms=600_000, timeout_ms=1_200_000)  # default heartbeats


def kinds(events: Iterable[dsm.NodeEvent], node: int | None = None) -> list[str]:
    """Return the kinds of the events in order, optionally for one node only."""
    return [event.kind for event in events if node is None or event.node == node]


def without_exit(reported: list[str]) -> list[str]:
    """Return the event kinds of one death without "exited", which can come at any position."""
    assert reported.count("exited") == 1, reported
    return [kind for kind in reported if kind != "exited"]


def failures_of_pid(cluster: dsm.Cluster, pid: int) -> list[dsm.Failure]:
    """Return the recorded failures of a process."""
    return [failure for failure in cluster.failures() if failure.pid == pid]


def node_of(cluster: dsm.Cluster, node: int) -> dsm.NodeInfo:
    """Return the cluster's record of a node."""
    return next(info for info in cluster.nodes if info.id == node)


def await_idle_nodes(cluster: dsm.Cluster, function: Callable[[], object] = int) -> None:
    """Wait until each node has run the function, and so has finished this process's earlier tasks.

    A node that is slow to end an abandoned task is killed. Without this wait, a test on a shared
    cluster may start while that node is being replaced.
    """
    for future in [cluster.submit(function, node=info.id) for info in cluster.nodes]:
        future.result(60)


def serving(cluster: dsm.Cluster, node: int, incarnation: int) -> bool:
    """Return whether that incarnation of the node, or a later one, has reported that it serves."""
    ready = ("joined", "replaced")
    return any(
        event.kind in ready and event.node == node and event.incarnation >= incarnation
        for event in cluster.events()
    )


def pins(cluster):
    """Count the pins of processes that may hold views. A node also pins what it is hashing."""
    participants = cluster.stats()["participants"]
    return sum(entry["pins"] for entry in participants if entry["kind"] != "node")
