"""The node process: `python -m dsm_native.node CLUSTER NODE DESCRIPTOR`.

The process attaches, starts its service thread, marks its slot as ready and runs tasks. It exits
when the control segment says that the cluster has stopped, or when the owner has died and no client
is attached. A node of a detached cluster continues without its owner. This file has the start, and
_cluster/worker/ has the rest.

DESCRIPTOR is a socket to the owner. In a cluster without an owner (csrc/node/spawner.h) it is -1,
except for the first node, where it holds the file lock that prevents a second start. With the
prefix "deputy:", it is a socket to the node whose deputy this process is (scheduling/deputies.py).
"""

from __future__ import annotations

import contextlib
import functools
import gc
import io
import os
import signal
import stat
import sys
from typing import Any

from dsm_native._base.lifetime import ending
from dsm_native._base.threads import Thread, importing
from dsm_native._base.workers import memory_limit, openmp_binding
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.worker.exit import DeputyExit, NodeExit
from dsm_native._cluster.worker.runner import TaskRunner
from dsm_native._native import open_items
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.replication.custom import drive_custom
from dsm_native._store.attached import set_current
from dsm_native._tasks.nodes import releases, subprocesses
from dsm_native._tasks.nodes.admission import await_admission
from dsm_native._tasks.nodes.capture import is_captured
from dsm_native._tasks.nodes.lifetimes import RECOVER_FROM, RECOVERY_SOURCE, note_command
from dsm_native._tasks.nodes.stopping import may_start
from dsm_native._tasks.shipping import definitions
from dsm_native.exceptions import ClosedError, ClusterNotFoundError, UsageError


def _is_socket(descriptor: int) -> bool:
    return descriptor >= 0 and stat.S_ISSOCK(os.fstat(descriptor).st_mode)


def _let_go_of_file_lock(descriptor: int) -> int:
    """Release the file lock that the first node of an ownerless cluster holds until it joins."""
    if descriptor < 0 or _is_socket(descriptor):
        return descriptor
    os.close(descriptor)
    return -1


def _start_filler(handle: Handle, node: int) -> None:
    """Take part in refilling lost objects, if the cluster was created with `recover_from`."""
    if source := os.environ.pop(RECOVER_FROM, ""):
        from dsm_native._store.checkpoints.loss_filler import LossFiller

        RECOVERY_SOURCE.set(handle, source)
        LossFiller(handle, source, node)


def _find_protocol(handle: Handle, number: int) -> Any:
    with importing:  # most nodes run no custom protocol, and start sooner without these modules
        from dsm_native._store.regions.consensus import find_protocol

    return find_protocol(handle, number)


def _serve_as_deputy(name: str, node: int, descriptor: int) -> None:
    """Run the tasks that a node sends over the socket, until it closes that."""
    from dsm_native._tasks.scheduling.deputies import Link, serve

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    memory_limit.drop_inherited_ceiling()
    link = Link(descriptor)
    with contextlib.suppress(ClusterNotFoundError, ClosedError):
        cluster = Cluster._of(Handle.attach(name), 10.0)
        leaving = DeputyExit(cluster, ending.NODES)
        try:
            tasks = _prepare(cluster, node, descriptor, releases.Release(), link.send)
            if is_captured(1) or is_captured(2):
                tasks.forward_output()  # as its node does
            serve(link, tasks.endpoint, tasks.subtasks)
        finally:
            leaving.run()


def main() -> None:
    """Run the node with the arguments of the command line."""
    openmp_binding.unbind_node()
    gc.freeze()  # exempt the imported modules from all garbage collections
    name, number, end = sys.argv[1:]
    if end.startswith("deputy:"):
        _serve_as_deputy(name, int(number), int(end.removeprefix("deputy:")))
        return
    node, descriptor = int(number), int(end)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    memory_limit.drop_inherited_ceiling()
    releases.follow_handover(name, node)
    subprocesses.bind_subprocesses()
    release = releases.Release()
    if descriptor >= 0:
        os.set_inheritable(descriptor, False)
    try:
        if _is_socket(descriptor) and not await_admission(name, descriptor):
            return
        handle = Handle.attach(name, node)
        descriptor = _let_go_of_file_lock(descriptor)
        if not may_start(handle, is_awaited=True):  # the signal of a stop has missed this process
            handle.close()
            return
        note_command(handle, os.environ)
        # Start immediately, because other processes expect heartbeats once the node has joined.
        stopping = os.dup(handle.start_service(node))  # the original is closed when the node leaves
        cluster = Cluster._of(handle, 10.0)
    except (ClusterNotFoundError, ClosedError):
        return  # the owner was interrupted and cleaned up before this process started
    except UsageError as error:  # another process started this node first
        print(f"node {node} of cluster {name!r} was not started: {error}", file=sys.stderr)
        sys.exit(1)
    try:
        tasks = _prepare(cluster, node, descriptor, release)
    except ClosedError:  # the cluster may also stop during the start
        handle.unlink()
        cluster._shut_down()
        return
    leaving, has_failed = NodeExit(cluster, tasks), True
    try:
        with contextlib.suppress(ClosedError):
            Thread(leaving.watch, (stopping, descriptor)).start()
            _start_filler(handle, node)
            handle.ready()
            tasks.work()
        has_failed = False
    finally:
        leaving.run(has_failed)


def _prepare(
    cluster: Cluster, node: int, descriptor: int, release: releases.Release, relay: Any = None
) -> TaskRunner:
    """Set up this process for running tasks."""
    handle = cluster._handle
    tasks = TaskRunner(handle, node, release, relay)
    if descriptor < 0:
        tasks.forward_output()
    # Or a notebook would show it when the node exits.
    elif isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    open_items.tracking.append(True)
    set_current(cluster)
    if relay is None:
        drive_custom(handle, functools.partial(_find_protocol, handle))
    cluster._subtasks = tasks.subtasks
    definitions.install_on_node()
    tasks.subtasks.interrupts.install()
    return tasks


if __name__ == "__main__":
    main()
