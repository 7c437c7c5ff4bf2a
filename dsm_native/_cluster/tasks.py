"""The methods of `Cluster` that run functions on its nodes: `executor`, `submit` and `map`.

Any attached process may run tasks, and each has its own scheduler. `submit` and `map` share one
submitter per pair of settings, which lives as long as the cluster handle.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterable
from operator import length_hint
from typing import TYPE_CHECKING, Any, Literal, TypeGuard, TypeVar, overload

from dsm_native._base.exit_steps import is_exit_normal
from dsm_native._base.lifetime import ending
from dsm_native._base.per_process import declare_lock
from dsm_native._base.threads import importing
from dsm_native._base.validation import check_flag, check_seconds
from dsm_native._cluster.data import Data
from dsm_native._native.parsing import Count, Duration, parse_count
from dsm_native._store import attached
from dsm_native._store.regions.region import Region
from dsm_native._tasks.shipping.import_guard import enclosing
from dsm_native.exceptions import ClosedError, UsageError

if TYPE_CHECKING:  # a node needs none of these before its first task
    from dsm_native._tasks.residents.detached import DetachedExecutor
    from dsm_native._tasks.scheduling.executor import ClusterExecutor
    from dsm_native._tasks.scheduling.future import TaskFuture
    from dsm_native._tasks.scheduling.scheduler import Scheduler
    from dsm_native._tasks.scheduling.submitter import Submitter

Item = TypeVar("Item")
Result = TypeVar("Result")

RESULT_TTL_S = 3600.0

_creation_lock = declare_lock()


class Tasks(Data):
    """The methods of `Cluster` that run functions on its nodes."""

    @overload
    def executor(
        self,
        max_workers: Count | None = None,
        *,
        retries: Count | None = None,
        task_timeout: Duration | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        max_tasks_per_child: Count | None = None,
        read_only_args: bool = False,
        memory_limit: Count | str | None = None,
        detach: Literal[False] = False,
    ) -> ClusterExecutor: ...

    @overload
    def executor(
        self,
        max_workers: Count | None = None,
        *,
        retries: Count | None = None,
        task_timeout: Duration | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        max_tasks_per_child: Count | None = None,
        memory_limit: Count | str | None = None,
        detach: Literal[True],
        result_ttl: Duration | None = None,
    ) -> DetachedExecutor: ...

    def executor(
        self,
        max_workers: Count | None = None,
        *,
        retries: Count | None = None,
        task_timeout: Duration | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        max_tasks_per_child: Count | None = None,
        read_only_args: bool = False,
        memory_limit: Count | str | None = None,
        detach: bool = False,
        result_ttl: Duration | None = None,
    ) -> ClusterExecutor | DetachedExecutor:
        """Create a `concurrent.futures.Executor` on the nodes. Several may be used at once.

        Args:
            max_workers: The most tasks that run at once. Defaults to the number of nodes. The
                executor adds no nodes.
            retries: How often a task runs again after its worker is lost. By default it does not,
                but a detached task resumes after a stop or restart of the cluster. 0 forbids that.
            task_timeout: Seconds after which a task's worker is killed and replaced. They count
                from the start of the function, after initializers and imports.
            initializer: Runs once in each worker, before the executor's first task there.
            initargs: The arguments of `initializer`.
            max_tasks_per_child: The number of tasks after which a node's process is replaced.
            read_only_args: Whether tasks get large arrays as read-only views, which saves a copy.
            memory_limit: The private memory that this executor's tasks may allocate in one worker,
                in bytes or as a string such as "2G". A task that exceeds it gets `MemoryError`.
            detach: Whether tasks run even if this process exits or is killed. They keep the cluster
                alive until they end, and `task` finds them in any process.
            result_ttl: Seconds for which the cluster stores the outcome of a detached task.
                Defaults to an hour.

        Returns:
            The executor.

        Raises:
            ClosedError: If the cluster is closed.
            UsageError: If a setting is invalid, or `max_tasks_per_child` is set and the cluster has
                `recovery="none"`.
        """
        from dsm_native._base.workers.task_settings import check_settings

        settings = check_settings(
            retries=0 if retries is None else retries,
            task_timeout=task_timeout,
            initializer=initializer,
            initargs=initargs,
            max_workers=max_workers,
            max_tasks_per_child=max_tasks_per_child,
            read_only_args=read_only_args,
            memory_limit=memory_limit,
        )
        result_ttl = _check_detach(detach, result_ttl, read_only_args)
        scheduler = self._get_scheduler()
        from dsm_native._tasks.scheduling.executor import ClusterExecutor
        from dsm_native._tasks.scheduling.submitter import Submitter, check_recovery

        if not detach:
            return ClusterExecutor(Submitter(scheduler, settings, at_exit=True))
        check_recovery(self._handle, settings)
        from dsm_native._tasks.residents.detached import detach_executor

        return detach_executor(self, settings, result_ttl, has_retries=retries is not None)

    def submit(
        self,
        function: Callable[..., Result],
        /,
        *args: Any,
        node: Count | None = None,
        near: Any = None,
        region: Region | None = None,
        retries: Count = 0,
        task_timeout: Duration | None = None,
        **kwargs: Any,
    ) -> TaskFuture[Result]:
        """Schedule `function(*args, **kwargs)` on a node.

        Use `executor().submit` if the function has keywords with the same names as these.

        A future that is a direct argument is replaced by its result. The task uses no worker until
        then. If that future fails or is cancelled, so does the task.

        Args:
            function: The function to run.
            *args: Its positional arguments.
            node: Run on this node.
            near: Run on the node that holds the primary replica of this key.
            region: The region of `near`. Defaults to the cluster's default region.
            retries: How often the task runs again after its worker is lost.
            task_timeout: Seconds after which the task's worker is killed and replaced.
            **kwargs: The function's keyword arguments.

        Returns:
            A `concurrent.futures.Future` for the result.

        Raises:
            ClosedError: If the cluster is closed.
            UsageError: If the nodes belong to another batch job.
        """
        submitter = self._shared_submitter(retries, task_timeout)
        if node is None and near is None and region is None:
            return submitter.submit(function, args, kwargs)
        if near is not None and region is None:
            region = self.default
        return submitter.submit(
            function, args, kwargs, submitter.scheduler.place(node, near, region)
        )

    @overload
    def map(
        self,
        function: Callable[[Item], Result],
        items: Iterable[Item],
        *,
        retries: Count = 0,
        progress: Callable[[int], None] | bool | None = None,
        task_timeout: Duration | None = None,
        return_exceptions: Literal[False] = False,
    ) -> list[Result]: ...

    @overload
    def map(
        self,
        function: Callable[..., Result],
        items: Iterable[Any],
        second_items: Iterable[Any],
        /,
        *more_items: Iterable[Any],
        retries: Count = 0,
        progress: Callable[[int], None] | bool | None = None,
        task_timeout: Duration | None = None,
        return_exceptions: Literal[False] = False,
    ) -> list[Result]: ...

    @overload
    def map(
        self,
        function: Callable[..., Result],
        items: Iterable[Any],
        *more_items: Iterable[Any],
        retries: Count = 0,
        progress: Callable[[int], None] | bool | None = None,
        task_timeout: Duration | None = None,
        return_exceptions: bool,
    ) -> list[Result | BaseException]: ...

    def map(
        self,
        function: Callable[..., Any],
        items: Iterable[Any],
        *more_items: Iterable[Any],
        retries: Count = 0,
        progress: Callable[[int], None] | bool | None = None,
        task_timeout: Duration | None = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Run `function(item)` for each item on the nodes, and wait for all results.

        Functions are serialized with cloudpickle, so lambdas and functions of `__main__` work.
        Inside them, `dsm_native.current()` is this cluster. A killed worker is replaced. The
        item that it was running fails, unless it has `retries`.

        Args:
            function: The function to run.
            items: The arguments. Each is serialized when it is consumed. They are consumed a few
                hundred per node ahead of the results, or more if they are quick, up to 32 MiB.
            *more_items: One iterable for each further parameter, as in the built-in `map`.
            retries: How often an item runs again after its worker is lost.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            task_timeout: Seconds after which an item's worker is killed and replaced.
            return_exceptions: Whether the exception of an item takes the place of its result.

        Returns:
            The results, in the order of the items.

        Raises:
            TaskTimeoutError: If an item's last attempt exceeds `task_timeout`.
            WorkerLostError: If an item loses its worker more than `retries` times.
            Exception: Any exception of an item, with the remote traceback as its cause and the
                item's index in a note.
        """
        submitter = self._shared_submitter(retries, task_timeout)
        from dsm_native._tasks.scheduling.maps import lazy_supply, run_map

        iterables = (items, *more_items)
        total = min(map(length_hint, iterables))
        supply = lazy_supply(submitter, function, iterables, bool(progress), return_exceptions)
        on_failure = "return" if return_exceptions else "raise"
        if progress is None:  # the import and the `with` block would slow a short map
            return run_map(submitter, supply, total, None, on_failure)
        from dsm_native._base.progress import open_progress

        with open_progress(progress, total) as advance:
            return run_map(submitter, supply, total, advance, on_failure)

    def _get_scheduler(self) -> Scheduler:
        """Return this process's scheduler, creating it on first use. A forked child gets its own.

        A separate thread creates it, because a signal handler may also need it during the wait.
        """
        scheduler = self._scheduler
        is_exiting = attached.closing_last and os.getpid() in attached.closing_last
        if is_exiting and (self._subtasks or ending.is_asked(self._handle, ending.NODES)):
            raise ClosedError(
                f"cannot run tasks on cluster {self.name!r}: this worker is exiting, and no other "
                "may remain; submit them from a task or from the program"
            )
        while self._handle.closed or not _is_usable(scheduler):
            if self._handle.closed:
                raise ClosedError(f"cannot run tasks: cluster {self.name!r} is closed")
            depth = int(self.name in enclosing())  # started by a task, which may wait for it
            if self._subtasks is not None and self._subtasks.pid != os.getpid():
                depth = self._subtasks.depth + 1  # the node is our parent
            errors: list[BaseException] = []
            thread = threading.Thread(
                target=self._create_scheduler, args=(depth, errors), daemon=True
            )
            thread.start()
            thread.join()
            if errors:
                raise errors[0]
            scheduler = self._scheduler
        return scheduler

    def _create_scheduler(self, depth: int, errors: list[BaseException]) -> None:
        try:
            with _creation_lock.get():
                if not _is_usable(self._scheduler):
                    with importing:
                        from dsm_native._tasks.scheduling.startup import start_scheduler

                    self._submitters = {}
                    supervisor = self._supervisor if os.getpid() == self._owner_pid else None
                    self._scheduler = start_scheduler(
                        self._handle, supervisor, self._subtasks, depth
                    )
        except BaseException as error:
            errors.append(error)

    def _finish_tasks(self, is_exit: bool = False) -> None:
        """Wait for tasks and calls of actors. A worker does not, because they may need it."""
        if attached.own() is not None or (is_exit and not is_exit_normal()):
            return
        if (scheduler := self._scheduler) is not None:
            from dsm_native._tasks.scheduling.finishing import describe_lost_subtasks, finish_tasks

            finish_tasks(scheduler)
            self._save_errors += (*describe_lost_subtasks(scheduler),)
        if actors := sys.modules.get("dsm_native._tasks.residents.actor_finishing"):
            actors.finish_actor_calls(self._handle)

    def _shared_submitter(self, retries: Count, task_timeout: Duration | None) -> Submitter:
        if type(retries) is int and task_timeout is None and not attached.closing_last:
            submitter = self._submitters.get((retries, None))  # the path of most small tasks
            if submitter is not None and submitter.is_usable() and not self._handle.closed:
                return submitter
        if type(retries) is not int:
            retries = parse_count("retries", retries)
        if task_timeout is not None:
            task_timeout = check_seconds("task_timeout", task_timeout)
        scheduler = self._get_scheduler()
        submitter = self._submitters.get((retries, task_timeout))
        if submitter is None:
            from dsm_native._base.workers.task_settings import check_settings
            from dsm_native._tasks.scheduling.submitter import Submitter

            submitter = Submitter(
                scheduler, check_settings(retries=retries, task_timeout=task_timeout)
            )
            scheduler.submitters.add(submitter)
            self._submitters[retries, task_timeout] = submitter
        return submitter


def _check_detach(detach: object, result_ttl: Duration | None, read_only_args: bool) -> float:
    """Validate the settings of detached tasks, and return the `result_ttl` in seconds."""
    if check_flag("detach", detach) and read_only_args:
        raise UsageError(
            "cannot use read_only_args with detach=True: a detached task gets its own copy of the "
            "arguments; store large arrays in a region and pass their keys"
        )
    if result_ttl is not None and not detach:
        raise UsageError("result_ttl applies only to detached tasks; pass detach=True or omit it")
    return RESULT_TTL_S if result_ttl is None else check_seconds("result_ttl", result_ttl)


def _is_usable(scheduler: Scheduler | None) -> TypeGuard[Scheduler]:
    """Return False if the scheduler is missing, inherited from the parent, or has failed."""
    return scheduler is not None and not scheduler.foreign and not scheduler.gave_up
