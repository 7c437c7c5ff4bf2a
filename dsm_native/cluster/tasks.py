"""Running functions on a cluster's nodes: `executor`, `submit` and `map`.

A part of `Cluster` in a file of its own. Any process of the cluster may run tasks, each by a
scheduler of its own; the pools that `submit` and `map` use are made once per pair of settings and
live as long as the cluster's handle.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable
from operator import length_hint
from typing import TYPE_CHECKING, Any, TypeGuard

from dsm_native._base.threads import importing
from dsm_native.cluster.data import Data
from dsm_native.exceptions import ClosedError
from dsm_native.nodes.import_guard import enclosing
from dsm_native.regions.region import Region

if TYPE_CHECKING:  # a node needs none of these before its first task
    from dsm_native.nodes.supervisor import Supervisor
    from dsm_native.tasks.executor import ClusterExecutor
    from dsm_native.tasks.future import TaskFuture
    from dsm_native.tasks.nesting import Subtasks
    from dsm_native.tasks.scheduler import Scheduler


class Tasks(Data):
    """The methods of `Cluster` that run functions on its nodes."""

    _scheduler: Scheduler | None
    _subtasks: Subtasks | None  # of a node's process
    _pools: dict[Any, ClusterExecutor]
    _supervisor: Supervisor | None
    _owner_pid: int
    _making = threading.Lock()

    def executor(
        self,
        *,
        retries: int = 1,
        task_timeout: float | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
    ) -> ClusterExecutor:
        """A `concurrent.futures.Executor` on the nodes; any number of them at once.

        retries: how often a task runs again whose worker was lost; 0 for tasks that must not
        repeat. task_timeout: seconds after which a task's worker is killed and replaced,
        from when the task's function begins: initializers and imports before that do not count.
        `initializer(*initargs)` runs once in each worker before the executor's first task there.
        """
        backend = self._backend()
        from dsm_native.tasks.executor import ClusterExecutor

        return ClusterExecutor(backend, retries, task_timeout, initializer, initargs)

    def submit(
        self,
        function: Callable[..., Any],
        /,
        *args: Any,
        node: int | None = None,
        near: Any = None,
        region: Region | None = None,
        retries: int = 1,
        task_timeout: float | None = None,
        **kwargs: Any,
    ) -> TaskFuture:
        """Schedules `function(*args, **kwargs)` on a node; returns a `concurrent.futures.Future`.

        node: on that node. near: on the node that holds the primary of that key, of the region
        `region` (default: the cluster's default region). retries, task_timeout: see executor().
        For keyword arguments of these names, use executor().
        """
        pool = self._pool(retries, task_timeout)
        if near is not None and region is None:
            region = self.default
        return pool.submit_to(pool._backend.place(node, near, region), function, args, kwargs)

    def map(
        self,
        function: Callable[[Any], Any],
        items: Iterable[Any],
        *,
        retries: int = 1,
        progress: Callable[[int], None] | bool | None = None,
        task_timeout: float | None = None,
    ) -> list[Any]:
        """Runs function(item) for each item on the nodes; returns the results in order.

        Functions travel by cloudpickle, so lambdas and functions of `__main__` work; in them,
        `dsm_native.current()` is this cluster. An exception of a task is raised here, with the
        remote traceback as its cause. If a worker is killed, it is replaced, and what it was
        running runs again, up to `retries` times, then WorkerLostError: tasks should be idempotent.
        `progress` is called with 1 for each finished task; True shows a bar on standard error.
        Items are taken as tasks are done, some hundreds or 32 MiB ahead, each as it is just then.
        task_timeout: see executor(). Blocks.
        """
        from dsm_native._base.progress import Bar
        from dsm_native.tasks.maps import run_map

        pool = self._pool(retries, task_timeout)
        if progress is not True:
            return run_map(pool, function, items, progress or None)
        with Bar(length_hint(items)) as bar:
            return run_map(pool, function, items, bar.advance)

    def _backend(self) -> Scheduler:
        """This process's scheduler, made when it is first needed: a forked child has its own.

        A thread makes it: a signal's handler may ask for it, too, while we wait.
        """
        scheduler = self._scheduler
        while self._handle.closed or not _usable(scheduler):
            if self._handle.closed:
                raise ClosedError(f"cluster {self.name!r} is closed")
            depth = int(self.name in enclosing())  # begun by a task, which may wait for it
            if self._subtasks is not None and self._subtasks.pid != os.getpid():
                depth = self._subtasks.depth + 1  # the node is our parent
            failed: list[BaseException] = []
            thread = threading.Thread(target=self._make, args=(depth, failed), daemon=True)
            thread.start()
            thread.join()
            if failed:
                raise failed[0]
            scheduler = self._scheduler
        return scheduler

    def _make(self, depth: int, failed: list[BaseException]) -> None:
        try:
            with Tasks._making:
                if not _usable(self._scheduler):
                    with importing:
                        import dsm_native.tasks.executor  # noqa: F401 - whole, for handlers
                        from dsm_native.nodes.observer import Observer
                        from dsm_native.tasks.scheduler import Scheduler as Made

                    self._pools = {}
                    subtasks = self._subtasks
                    if subtasks is not None and subtasks.pid != os.getpid():
                        subtasks = None
                    mine = self._supervisor if os.getpid() == self._owner_pid else None
                    made = Made(self._handle, mine or Observer(self._handle), subtasks, depth)
                    made.start()
                    self._scheduler = made
        except BaseException as error:
            failed.append(error)

    def _pool(self, retries: int, task_timeout: float | None) -> ClusterExecutor:
        backend = self._backend()
        pool = self._pools.get((retries, task_timeout))
        if pool is None:
            from dsm_native.tasks.executor import ClusterExecutor

            pool = ClusterExecutor(backend, retries, task_timeout, at_exit=False)
            self._pools[retries, task_timeout] = pool
        return pool


def _usable(scheduler: Scheduler | None) -> TypeGuard[Scheduler]:
    """False if there is none, if it is the parent's, or if an error has ended it."""
    return scheduler is not None and not scheduler.foreign and not scheduler.gave_up


def _begin_again() -> None:
    Tasks._making = threading.Lock()  # a thread that only the parent has may hold it


os.register_at_fork(after_in_child=_begin_again)
