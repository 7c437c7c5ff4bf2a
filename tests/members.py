"""Helpers that query a cluster's live nodes and recorded events."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import dsm_native as dsm

# Who is hung is soon found so; on a loaded machine now and then also who is not.
HASTY = dsm.Detection(heartbeat_ms=20, suspect_ms=200, timeout_ms=600)
PATIENT = dsm.Detection(heartbeat_ms=20, suspect_ms=600_000, timeout_ms=700_000)
SUSPICIOUS = dsm.Detection(heartbeat_ms=20, suspect_ms=200, timeout_ms=700_000)


def kinds(events: Iterable[dsm.NodeEvent], node: int | None = None) -> list[str]:
    """Kinds of the events (of a node), in order."""
    return [event.kind for event in events if node is None or event.node == node]


def beside_the_exit(told: list[str]) -> list[str]:
    """Kinds of one death but "exited", which the parent records before, between or after others."""
    assert told.count("exited") == 1, told
    return [kind for kind in told if kind != "exited"]


def failures_of_pid(cluster: dsm.Cluster, pid: int) -> list[dsm.Failure]:
    """What is recorded of that process's end."""
    return [failure for failure in cluster.failures() if failure.pid == pid]


def node_of(cluster: dsm.Cluster, node: int) -> dsm.NodeInfo:
    """What the cluster tells of a node."""
    return next(info for info in cluster.nodes if info.id == node)


def await_idle_nodes(cluster: dsm.Cluster, function: Callable[[], object] = int) -> None:
    """Wait until each node has run the function, and so has finished this process's earlier tasks.

    A node that is slow to end an abandoned task is killed. Without this wait, a test on a shared
    cluster may start while that node is being replaced.
    """
    for future in [cluster.submit(function, node=info.id) for info in cluster.nodes]:
        future.result(60)


def serving(cluster: dsm.Cluster, node: int, incarnation: int) -> bool:
    """Whether that incarnation of the node, or a later one, has said that it serves."""
    told = ("joined", "replaced")
    return any(
        event.kind in told and event.node == node and event.incarnation >= incarnation
        for event in cluster.events()
    )
