"""Start the first node of an ownerless cluster, and record the command that starts nodes.

Nodes replace each other (csrc/node/spawner.h): the live node with the lowest id starts the missing
ones. If no node is alive, a process that needs one starts the first. That node is detached, so it
outlives the process and need not be reaped by it.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Mapping

from dsm_native._base.lifetime.stale_segments import FOLDER, MP_PRIVATE, control_of
from dsm_native._base.lifetime.unit import GUARD, find_unit, is_locked
from dsm_native._base.log import warn
from dsm_native._base.per_process import HandleSlot, PerHandle, PerProcess
from dsm_native._base.threads import importing
from dsm_native._base.workers.restart import Restarts, find_ready_pids
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import (
    LOCK_DESCRIPTOR,
    begin_nodes,
    has_guard,
    nodes_due,
    set_spawner,
    sizes,
    start_guard,
)
from dsm_native._native.cluster.nodes import node_table, worker_table
from dsm_native._native.hooks import resolve
from dsm_native._native.lifetime.header import IN_CHARGE, STARTING
from dsm_native._native.lifetime.header import LINGER_MAX_S as LINGER_MAX_S
from dsm_native._store import attached
from dsm_native._store.checkpoints.schedule import has_schedule
from dsm_native._store.checkpoints.scope import DETACHED_TASKS, has_held_tasks
from dsm_native._tasks.nodes.launch import (
    command,
    environment,
    interpreter,
    lacks_interpreter,
    require_interpreter,
)
from dsm_native._tasks.nodes.stopping import may_start
from dsm_native.exceptions import DSMError, NodeLostError

POLL_S = 0.05  # between checks whether a process that is starting has exited
CHILD_START_S = 3.0  # for a spawned child to attach, if its parent is killed while it starts
THREADS_PER_NODE: HandleSlot[int | None] = HandleSlot()  # the value that this process was given
RECOVERY_SOURCE: HandleSlot[str] = HandleSlot()  # the path of `recover_from`
RECOVER_FROM = "DSM_RECOVER_FROM"  # the variable that passes it to a node


class _Starts:
    """This process's attempts to start the first node of one cluster."""

    def __init__(self, _handle: Handle) -> None:
        self.restarts = Restarts()  # a start counts as failed until a node is found ready
        self.ready_pids: set[int] = set()
        self.next_at = 0.0


_starting = PerProcess(threading.RLock)  # a signal handler may also start a node
_starts = PerHandle(_Starts)


def encode_variables(variables: Mapping[str, str]) -> list[bytes]:
    """Return an environment in the form that `execve` takes."""
    return [os.fsencode(f"{name}={value}") for name, value in variables.items()]


def note_command(handle: Handle, variables: Mapping[str, str]) -> str:
    """Record the command with which this process would start a node, and return it for messages."""
    words = [*command(), handle.name]
    set_spawner(handle, [os.fsencode(word) for word in words], encode_variables(variables))
    return " ".join(words)


def environment_of(handle: Handle) -> dict[str, str]:
    """Return the environment with which this process would start a node now."""
    variables = environment(handle.name, len(worker_table(handle)), THREADS_PER_NODE.peek(handle))
    return variables | {RECOVER_FROM: RECOVERY_SOURCE.peek(handle) or ""}


def ensure_nodes(handle: Handle) -> None:
    """Start the nodes of an ownerless cluster, without waiting until they are ready.

    Call this repeatedly while no node is serving. A call takes a few microseconds, is safe in any
    number of processes at once, and does nothing if an owner is alive.

    Raises:
        NodeLostError: After several failed starts. The next call starts counting again.
        SystemCallError: If a system call fails.
    """
    with _starting.get():
        _ensure_nodes(handle)


def _is_node_starting(handle: Handle) -> bool:
    """Return whether a first node has yet to join. `begin_nodes` would fork to find that out."""
    try:
        return is_locked(handle.descriptor, STARTING, IN_CHARGE - STARTING)
    except OSError:  # the program has closed all descriptors
        return False


def _ensure_nodes(handle: Handle) -> None:
    if not nodes_due(handle) or not may_start(handle, is_awaited=True):
        return
    require_interpreter("start a node", NodeLostError)
    starts, ready_pids = _starts.get(handle), find_ready_pids(handle)
    restarts = starts.restarts
    if ready_pids - starts.ready_pids:
        restarts.record_exit(was_ready=True)
        starts.ready_pids, starts.next_at = ready_pids, 0.0
    if time.monotonic() < starts.next_at or _is_node_starting(handle):
        return
    words = note_command(handle, environment_of(handle))
    if restarts.has_given_up:
        count = restarts.failed_starts
        restarts.reset()
        raise NodeLostError(
            f"cannot start a node of cluster {handle.name!r}: {count} processes in a row ended "
            f"before they served; to see why, run: {words} 0 -1"
        )
    if begin_nodes(handle):
        restarts.record_exit(was_ready=False)
    starts.next_at = time.monotonic() + max(POLL_S, restarts.pause)


def _warn_of_bundle() -> None:
    warn(
        "this bundled program has no Python interpreter for nodes or a guard, so replicated "
        "regions stay stale, and a cluster is neither saved nor freed once the process that opened "
        "it is killed or has left; close the cluster, or let `dsm start` run it and its nodes",
        once="bundled",
    )


def request_nodes(handle: Handle) -> None:
    """As `ensure_nodes`, for a caller that does not wait for them. A bundled program only warns."""
    if not lacks_interpreter():
        ensure_nodes(handle)
    elif nodes_due(handle):
        _warn_of_bundle()


def record_environment(directory: str, variables: Mapping[str, str]) -> None:
    """Set the directory and environment of the nodes that this node starts. Runs as a task."""
    os.chdir(directory)
    note_command(attached.require_own()._handle, variables)


def leave_soon() -> None:
    """Make this node's process exit after its tasks finish, so that another replaces it."""
    subtasks = attached.require_own()._subtasks
    assert subtasks is not None
    subtasks.leaving = True


def revive(handle: Handle) -> None:
    """Restart the nodes of an ownerless cluster if it had nodes and all were killed.

    If it has detached tasks of an earlier run, the nodes start when those are resumed instead.
    """
    if not nodes_due(handle):
        return
    with contextlib.suppress(DSMError):  # a full or corrupt cluster must still open
        if DETACHED_TASKS in handle.region_numbers() and not lacks_interpreter():
            resolve("saved tasks").load_resumption().hold_stopped_tasks(handle)
    had_nodes = any(entry["kind"] == "node" for entry in handle.participants())
    if had_nodes and not has_held_tasks(handle):
        request_nodes(handle)


def resume_if_held(handle: Handle) -> None:
    """Start the detached tasks of an earlier run, if any wait (residents/resumption.py)."""
    if has_held_tasks(handle):
        with importing:
            resumption = resolve("saved tasks").load_resumption()
        resumption.resume_held_tasks(handle)


def build_action_command(name: str) -> list[str]:
    """Return the start of a command for _guard_actions.py. The caller appends the action."""
    return [interpreter(), "-P", "-m", "dsm_native._guard_actions", name]


def ensure_guard(handle: Handle, *, starts: bool = False) -> None:
    """Start the guard (guard.py) of this process's unit, unless it has one or needs none.

    Args:
        starts: Whether this process may start workers, so that a stop needs a guard in any case.
    """
    is_needed = starts or has_schedule(handle) or sizes(handle)["linger"] / 1000 <= LINGER_MAX_S
    lock = GUARD + find_unit()
    if not is_needed or has_guard(handle, lock):
        return
    if lacks_interpreter():
        _warn_of_bundle()
        return
    grace_s = CHILD_START_S if handle.name.endswith(MP_PRIVATE) else 0
    program = os.path.join(os.path.dirname(os.path.abspath(__file__)), "guard.py")
    words = [
        interpreter(),
        "-I",
        "-S",
        program,
        str(LOCK_DESCRIPTOR),
        str(grace_s),
        f"{FOLDER}/{control_of(handle.name)}",
        *build_action_command(handle.name),
    ]
    start_guard(
        handle,
        lock,
        [os.fsencode(word) for word in words],
        encode_variables(environment(handle.name, len(node_table(handle)))),
    )
