"""The methods of `Cluster` for work that outlives its caller: actors and detached tasks."""

from __future__ import annotations

import contextlib
import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, overload

from dsm_native._base.threads import Thread, importing
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._cluster.state import ClusterState
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import nodes_due
from dsm_native._native.parsing import Count, Duration
from dsm_native._store.checkpoints.scope import has_held_tasks
from dsm_native.exceptions import ClosedError, DSMError

if TYPE_CHECKING:
    from dsm_native._tasks.residents.actors import Actor
    from dsm_native._tasks.residents.detached import DetachedFuture

Instance = TypeVar("Instance")

UPKEEP_INTERVAL_S = 0.4


def has_residents(handle: Handle) -> bool:
    """Return whether the cluster has had an actor or a detached task, without importing them."""
    try:
        return not handle.closed and OWN_REGIONS + "launches" in handle.region_numbers()
    except DSMError:  # a corrupt cluster must still close
        return False


def resume_residents(handle: Handle) -> None:
    """In a new client, accept the output of residents and continue the detached tasks of a stop."""
    if has_residents(handle):
        from dsm_native._tasks.nodes.relay import start_relay

        start_relay(handle)
        if nodes_due(handle):  # a running node would do it
            from dsm_native._tasks.residents.upkeep import hand_over

            hand_over(handle)
        watch_held_tasks(handle)


def watch_held_tasks(handle: Handle) -> None:
    """In a new client, arrange that the detached tasks of an earlier run start later."""
    if has_held_tasks(handle):
        from dsm_native._tasks.residents.resumption import schedule_resumption

        schedule_resumption(handle)


def leave_held_tasks(handle: Handle) -> None:
    """In a client that leaves, start the tasks of an earlier run that cannot wait for another."""
    if not handle.forked and has_held_tasks(handle):
        from dsm_native._tasks.residents.resumption import resume_before_leaving

        resume_before_leaving(handle)


@contextlib.contextmanager
def awaiting_residents(handle: Handle, stops: bool) -> Iterator[None]:
    """After a block that `stops` the cluster, wait for its residents to exit.

    Otherwise the block leaves the cluster. If that has ended it, wait for the actors.
    """
    if not has_residents(handle) or sys.is_finalizing():
        yield
        return
    from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
    from dsm_native._tasks.residents import exits, registry

    processes = []
    with contextlib.suppress(DSMError):  # they also exit by themselves
        for key, record in registry.read_all(handle).items():
            if stops or not key.startswith(registry.KEEPER):
                processes += record.processes
    yield
    if stops or not os.path.exists(f"{FOLDER}/{control_of(handle.name)}"):
        exits.await_exit(processes)


class Caretaker:
    """Runs a node's rounds of upkeep (residents/upkeep.py), one at a time in a thread."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._due = 0.0

    def start_if_due(self) -> None:
        """Start a round if one is due. Does not block."""
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + UPKEEP_INTERVAL_S
            if has_residents(self._handle):
                self._due = math.inf
                try:
                    Thread(self._run).start()
                except RuntimeError:  # the thread cannot be started
                    self._due = 0.0

    def _run(self) -> None:
        try:
            with importing:
                from dsm_native._tasks.residents import upkeep
            upkeep.run(self._handle)
        finally:
            self._due = time.monotonic() + UPKEEP_INTERVAL_S


class Residents(ClusterState):
    """The methods of `Cluster` for actors and detached tasks."""

    def task(self, task_id: str) -> DetachedFuture[Any]:
        """Return the future of a detached task that any process has submitted.

        Args:
            task_id: The `id` of a future from `executor(detach=True)`.

        Returns:
            A `concurrent.futures.Future` for the task's outcome.

        Raises:
            KeyNotFoundError: If the id is unknown, or the task's `result_ttl` has passed.
            UsageError: If `task_id` is not a string.
            ClosedError: If the cluster is closed.
        """
        from dsm_native._tasks.residents.detached import find_task

        return find_task(self._open_handle("find the task"), task_id)

    @overload
    def actor(
        self,
        cls: Callable[..., Instance],
        args: tuple[Any, ...] | list[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        name: str | None = None,
        restart: bool = False,
        task_timeout: Duration | None = None,
        max_pending: Count | None = None,
        overlap: bool = False,
    ) -> Actor[Instance]: ...

    @overload
    def actor(self, *, name: str) -> Actor[Any]: ...

    def actor(
        self,
        cls: Callable[..., Any] | None = None,
        args: tuple[Any, ...] | list[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        name: str | None = None,
        restart: bool = False,
        task_timeout: Duration | None = None,
        max_pending: Count | None = None,
        overlap: bool = False,
    ) -> Actor[Any]:
        """Create `cls(*args, **kwargs)` in a process of its own, or find the actor of a name.

        The actor runs one call at a time, and the calls of each process in order. If it is killed,
        its calls raise `WorkerLostError`. With a class, this method replaces such an actor, and
        waits until the constructor has returned.

        While one program uses an actor with `restart=True`, another that passes the class is
        refused if both set an environment variable to different values, or run the same script in
        different directories. With the same command line, it must also set the same variables.
        Other differences in variables or directories are logged. The variables of a login, such as
        `PATH`, are ignored.

        Args:
            cls: The class, or a function that returns the object. Omit it to find an actor.
            args: The constructor's positional arguments.
            kwargs: The constructor's keyword arguments.
            name: The name by which other processes find the actor, 1 to 64 bytes. If it has an
                actor already, that one is returned. It restarts first if its code has changed and
                all its users have exited. A named actor ends with the cluster, and an unnamed one
                with this process.
            restart: Whether the actor is a supervised service. Its constructor runs again after a
                kill, until it succeeds, and only the running call fails. With a name, it also
                starts again for a new program, and for a server that reloads with other arguments
                or environment variables.
            task_timeout: Seconds after which a running call or batch raises `TaskTimeoutError`, and
                the process is killed.
            max_pending: The most calls that may wait, from all processes together. A further call
                raises `QueueFullError`. If it waits for a future, its own future has that error.
            overlap: Whether a process that is being replaced serves until the new constructor has
                returned, and stays if that fails. This needs `restart=True`, and memory for both.

        Returns:
            A handle. Each call of a method on it returns a `concurrent.futures.Future`.

        Raises:
            KeyNotFoundError: If no class is given and the name has no actor.
            UsageError: If an argument is invalid, or the name has an actor of another class or
                with other arguments.
            CodeMismatchError: If the actor would have to restart, but another program uses it.
            WorkerLostError: If the process ends during the constructor several times in a row.
            ClosedError: If the cluster is closed.
            Exception: Any exception of the constructor. A new actor does not remain then.
        """
        from dsm_native._tasks.residents.actors import check_settings, open_actor

        handle = self._open_handle("open the actor")
        settings = check_settings(task_timeout, max_pending, overlap)
        return open_actor(handle, cls, args, kwargs, name, restart, settings)

    def restart_actor(self, actor: Actor[Any] | str) -> None:
        """Replace an actor's process, and wait until the new constructor has returned.

        The old process has three seconds to finish its running call, and queued calls go to the
        new one. All handles stay valid. With `overlap=True`, the old process serves until the new
        one is ready. Otherwise it ends first, and calls wait meanwhile.

        Args:
            actor: The actor's handle or name.

        Raises:
            KeyNotFoundError: If a name is given and has no actor.
            UsageError: If the argument is not an actor of this cluster, or its own method calls.
            ClosedError: If the cluster is closed, or the actor has ended for good.
            WorkerLostError: If the new process ends during the constructor.
            Exception: Any exception of the constructor. With `overlap=True`, the old process
                stays. Otherwise calls raise `InitializerError` until a later attempt succeeds.
        """
        from dsm_native._tasks.residents.actors import restart_actor

        restart_actor(self._open_handle("restart the actor"), actor)

    def stop_actor(self, actor: Actor[Any] | str) -> None:
        """End an actor's process and free its name. Stopping a handle twice is harmless.

        Unfinished and later calls raise `ClosedError`. The handles of a named actor with
        `restart=True` work again once a process has created it again.

        Args:
            actor: The actor's handle or name.

        Raises:
            KeyNotFoundError: If a name is given and has no actor.
            UsageError: If the argument is not an actor of this cluster.
            ClosedError: If the cluster is closed.
        """
        from dsm_native._tasks.residents.actors import stop_actor

        stop_actor(self._open_handle("stop the actor"), actor)

    def _open_handle(self, operation: str) -> Handle:
        handle = self._handle
        if handle.closed:
            raise ClosedError(f"cannot {operation}: cluster {handle.name!r} is closed")
        return handle

    def _has_detached_tasks(self) -> bool:
        """Return whether detached tasks are unfinished. Their keepers are alive afterwards."""
        if not has_residents(self._handle):
            return False
        from dsm_native._tasks.residents.upkeep import hand_over

        return hand_over(self._handle)
