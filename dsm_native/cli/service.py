"""`dsm start` and `dsm stop`: a cluster as a service of systemd, of a container, or of nobody.

A cluster that was started stays until it is stopped. In the foreground its life is this process's:
READY is told once it can be used, SIGTERM ends it in order. Stopping works in every state that a
cluster can be in, whoever was killed.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable

import psutil

from dsm_native._base import other_releases
from dsm_native._base.validation import START_TIMEOUT_S, check_name
from dsm_native._native.handle import VISITOR, Handle
from dsm_native._native.members import clear
from dsm_native.cluster import Cluster
from dsm_native.cluster.opening import open as join
from dsm_native.exceptions import ClusterNotFoundError, DSMError, LayoutError, NodeLostError
from dsm_native.nodes.lifetimes import ensure_nodes

LOOK_S = 0.02
END_TIMEOUT_S = 5.0


def start(
    name: str,
    nodes: int | None,
    replication_factor: int | None,
    foreground: bool,
    ready: Callable[[str], None],
) -> None:
    """Makes the cluster, or joins it; with `foreground`, returns when it has ended."""
    signals: list[int] = []
    if foreground:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, _: signals.append(number))
    shape = (name, nodes, replication_factor)
    with join(*shape) if foreground else join(*shape, linger=None) as cluster:
        if nodes is not None:
            _wait_for_nodes(cluster, signals)
        ready(name)
        if not foreground:
            return
        _notify("READY=1")
        while not signals and not cluster._handle.closed:
            _reap()
            time.sleep(LOOK_S)
        _notify("STOPPING=1")
        stop(name)


def _wait_for_nodes(cluster: Cluster, signals: list[int]) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while not signals and not all(node.state == "alive" for node in cluster.nodes):
        if time.monotonic() > deadline:
            raise NodeLostError(f"the nodes of {cluster!r} did not serve in {START_TIMEOUT_S:g} s")
        ensure_nodes(cluster._handle)
        time.sleep(LOOK_S)


def _reap() -> None:
    """Nodes are nobody's children, and so those of a container's first process."""
    with contextlib.suppress(ChildProcessError):
        while os.getpid() == 1 and os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _notify(state: str) -> None:
    """Tells systemd (Type=notify), if it has started us."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notified:
            notified.connect("\0" + address[1:] if address[0] == "@" else address)
            notified.send(state.encode())


def stop(name: str) -> list[int]:
    """Stop a cluster in any state and of any release, and remove its segments.

    Returns:
        The process ids of nodes that did not exit in time.

    Raises:
        ClusterNotFoundError: If nothing of that name exists.
    """
    try:
        handle = Handle.attach(check_name(name), VISITOR)
    except LayoutError:
        return other_releases.stop(name, END_TIMEOUT_S)
    except DSMError as error:
        if isinstance(error, ClusterNotFoundError) and other_releases.node_processes(name):
            return other_releases.stop(name, END_TIMEOUT_S)  # the control segment was unlinked
        if clear(name, used=True):
            return []
        raise
    nodes = [entry["pid"] for entry in handle.participants() if entry["kind"] == "node"]
    handle.stop()
    deadline = time.monotonic() + END_TIMEOUT_S
    while (left := [pid for pid in nodes if _runs(pid)]) and time.monotonic() < deadline:
        time.sleep(LOOK_S)
    handle.unlink()
    handle.close()
    return left


def _runs(pid: int) -> bool:
    """One that nobody has reaped yet has ended, too."""
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
