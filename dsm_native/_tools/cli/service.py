"""`dsm start` and `dsm stop`: runs a cluster as a service, under systemd, in a container or alone.

A started cluster runs until it is stopped. In the foreground, the command prints READY once the
cluster is usable, and stops the cluster on SIGTERM. `stop` works whichever processes were killed.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
from collections.abc import Callable
from typing import Any

import psutil

from dsm_native._base.lifetime import other_releases, stale_segments
from dsm_native._base.lifetime.ending import release_workers
from dsm_native._base.validation import START_TIMEOUT_S, check_name
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.expiry import has_write_back_cache
from dsm_native._cluster.opening import open as join
from dsm_native._cluster.residents import awaiting_residents
from dsm_native._cluster.settings import keep_until_stopped
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import clear
from dsm_native._native.lifetime import rules
from dsm_native._store.checkpoints.schedule import (
    STOPPED_PIDS,
    has_schedule,
    is_restored,
    save_after_stop,
    save_if_scheduled,
)
from dsm_native._store.checkpoints.visits import attach_reader
from dsm_native._tasks.nodes.lifetimes import ensure_nodes, resume_if_held
from dsm_native.exceptions import (
    ClosedError,
    ClusterNotFoundError,
    DSMError,
    LayoutError,
    NodeLostError,
)

POLL_S = 0.02
END_TIMEOUT_S = 5.0


def start(
    name: str,
    nodes: int | None,
    replication_factor: int | None,
    foreground: bool,
    ready: Callable[[str], None],
    **saving: Any,
) -> None:
    """Create or join a cluster and call `ready`. With `foreground`, return once it has stopped.

    `saving` holds the keywords of `open` for checkpoints.
    """
    signals: list[int] = []
    if foreground:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, _: signals.append(number))
    shape = (check_name(name), nodes, replication_factor)
    options: dict[str, Any] = saving if foreground else {**saving, "linger": None}
    with join(*shape, **options) as cluster:
        if not foreground:
            keep_until_stopped(cluster._handle)
        resume_if_held(cluster._handle)
        if nodes is not None:
            _wait_for_nodes(cluster, signals)
        ready(name)
        if not foreground:
            return
        _notify("READY=1")
        while not signals and not cluster._handle.closed:
            _reap()
            time.sleep(POLL_S)
        _notify("STOPPING=1")
        stop(name)


def _wait_for_nodes(cluster: Cluster, signals: list[int]) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while not signals and not all(node.state == "alive" for node in cluster.nodes):
        if time.monotonic() > deadline:
            raise NodeLostError(
                f"cannot start cluster {cluster.name!r}: its nodes were not ready within "
                f"{START_TIMEOUT_S:g} s; run `dsm stat {cluster.name}` to see their state"
            )
        ensure_nodes(cluster._handle)
        time.sleep(POLL_S)


def _reap() -> None:
    """Reap exited nodes, which become children of this process if it has pid 1."""
    with contextlib.suppress(ChildProcessError):
        while os.getpid() == 1 and os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _notify(state: str) -> None:
    """Report a state to systemd (Type=notify), if systemd started this process."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notified:
            notified.connect("\0" + address[1:] if address[0] == "@" else address)
            notified.send(state.encode())


def stop(name: str, checkpoint: bool = True) -> list[int]:
    """Stop a cluster in any state and of any release, and remove its segments.

    With `checkpoint`, a cluster that has a stored schedule is saved first, which may still fail
    without harm. A second checkpoint after the stop adds the writes that returned meanwhile.

    Returns:
        The process ids of nodes that did not exit in time.

    Raises:
        ClusterNotFoundError: If nothing of that name exists.
        LayoutError: If the cluster needs a checkpoint that only another release can write.
    """
    name = check_name(name)
    try:
        handle = attach_reader(name)
    except LayoutError:
        if checkpoint and stale_segments.read_state(name) == rules.UNSAVED:
            raise LayoutError(
                f"cannot stop cluster {name!r}: it may have unsaved writes, and only the release "
                f"that created it can save them; run that release's `dsm stop {name}`, or pass "
                "--no-checkpoint to discard them"
            ) from None
        return other_releases.stop(name, END_TIMEOUT_S)
    except DSMError as error:
        if isinstance(error, ClusterNotFoundError) and other_releases.node_processes(name):
            return other_releases.stop(name, END_TIMEOUT_S)  # the control segment was unlinked
        if clear(name, used=True):
            return []
        raise
    if checkpoint:
        _drain_caches(handle)
    state = rules.UNSAVED if has_schedule(handle) else rules.SAVED
    is_saved = rules.decide(rules.STOP if checkpoint else rules.DISCARD, state) == rules.SAVE
    if is_saved:
        _save_before_stop(handle)
    alive = [one for one in handle.participants() if one["alive"]]
    nodes = [one["pid"] for one in alive if one["kind"] == "node"]
    STOPPED_PIDS.set(handle, {one["pid"] for one in alive})
    with awaiting_residents(handle, stops=True):
        release_workers(handle)
        handle.stop()
        deadline = time.monotonic() + END_TIMEOUT_S
        while (left := [pid for pid in nodes if _runs(pid)]) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        try:
            if is_saved:
                save_after_stop(handle)
        finally:
            handle.unlink()
            handle.close()
    return left


def _drain_caches(handle: Handle) -> None:
    from dsm_native._store.cache import draining

    problem = ""
    with contextlib.suppress(DSMError):  # a corrupt cluster must still stop
        draining.await_saves(handle)
        would_lose = has_write_back_cache(handle) and not is_restored(handle)
        if would_lose and (dirty := draining.list_dirty(handle)):
            problem = draining.describe_unsaved(dirty[0], handle)
    if problem:
        handle.close()
        raise DSMError(
            f"{problem}; open the cache in a process that reaches that store, or pass "
            "--no-checkpoint to `dsm stop` to discard them"
        )


def _save_before_stop(handle: Handle) -> None:
    try:
        with contextlib.suppress(ClosedError):
            save_if_scheduled(handle)
            handle.retain()
    except (DSMError, OSError) as error:
        handle.close()
        raise DSMError(
            f"cannot stop cluster {handle.name!r}: its final checkpoint failed ({error}); correct "
            "that, or pass --no-checkpoint to `dsm stop` to discard the unsaved writes"
        ) from error


def _runs(pid: int) -> bool:
    """Return whether the process is running. A zombie is not."""
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
