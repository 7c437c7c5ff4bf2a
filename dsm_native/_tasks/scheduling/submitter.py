"""Submits calls with one set of settings, and tracks them until they end.

This is the interface to the scheduler for executors, pools, joblib and the keeper of detached
tasks. The functions of maps.py take a submitter too. Any number of threads may use one. In a forked
child, it starts over with that process's scheduler.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError
from posix import urandom
from typing import TYPE_CHECKING, Any

from dsm_native._base.lifetime.spare_nodes import remove_idle, with_added_nodes
from dsm_native._base.notes import note_item
from dsm_native._base.per_process import PerProcess
from dsm_native._base.workers.memory_limit import Limited, MemoryLimit
from dsm_native._base.workers.task_settings import TaskSettings
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import watching
from dsm_native._native.tasks.mailbox import ERROR, ITEM_PICKLE, REFUSED, plain
from dsm_native._native.tasks.worker_channel import Function, Lane, MapResults, Outcome, Task
from dsm_native._native.weak_set import WeakSet
from dsm_native._store import attached
from dsm_native._store.health.detection import unpacked
from dsm_native._tasks.scheduling.callbacks import Calls, is_in_callback
from dsm_native._tasks.scheduling.ctrl_c import can_get_ctrl_c, cancel_cluster_work
from dsm_native._tasks.scheduling.dependencies import Dependent, encode_others
from dsm_native._tasks.scheduling.future import TaskFuture
from dsm_native._tasks.scheduling.inputs import take_futures
from dsm_native._tasks.scheduling.maps import Chunked, Counted
from dsm_native._tasks.shipping.pickling import tasks_are_submitted
from dsm_native.exceptions import ClosedError, InitializerError, UsageError

if TYPE_CHECKING:
    from dsm_native._tasks.scheduling.scheduler import Scheduler
    from dsm_native._tasks.shipping.functions import Functions


class Submitter:
    """The unfinished tasks of one executor or pool, with their initializer and limits.

    Args:
        scheduler: This process's scheduler.
        settings: The settings of all tasks.
        at_exit: Whether the interpreter's exit and `Cluster.close` wait for the tasks.
        depth: The nesting depth of single calls that are submitted on behalf of a task.

    Raises:
        UsageError: If the settings need replaced nodes, and the cluster replaces none.
    """

    def __init__(
        self, scheduler: Scheduler, settings: TaskSettings, at_exit: bool = False, depth: int = 0
    ) -> None:
        check_recovery(scheduler._handle, settings)
        self.settings, self.at_exit, self.depth = settings, at_exit, depth
        self.timeout = settings.task_timeout or 0.0
        size = settings.memory_limit
        self._memory_limit = None if size is None else MemoryLimit(size, urandom(8))
        self._lock = threading.RLock()  # guards setup, which pickles the initializer
        self.is_shut_down = False
        self.names_items = True  # whether the exception of a map's item gets a note
        self._bind(scheduler)

    def _bind(self, scheduler: Scheduler) -> None:
        self._functions: Functions | None = None
        self.broken: BaseException | None = None
        self.futures: set[TaskFuture[Any]] = set()
        self.maps: set[MapResults] = set()
        self.callbacks = Calls()  # runs the callbacks of `add_done_callback`
        self.lane = None if self.settings.max_workers is None else Lane(self.settings.max_workers)
        self.payloads = (
            scheduler.payloads.read_only() if self.settings.read_only_args else scheduler.payloads
        )
        if self.at_exit:
            executors.get().add(self)
        self.scheduler = scheduler  # set last: other threads take it as the end of setup

    @property
    def node_count(self) -> int:
        """The number of nodes that accept tasks, at least 1."""
        return max(1, len(self.scheduler.channels) - len(self.scheduler._backlog.gone))

    @property
    def width(self) -> int:
        """The number of tasks that run at once."""
        nodes = self.node_count
        return min(nodes, self.settings.max_workers or nodes)

    # ---- submitting ----------------------------------------------------------------------------

    def submit(
        self, fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any], node: int = -1
    ) -> TaskFuture[Any]:
        """Submit a call to one node, or to any with -1. `fn` may be a result of `prepare`."""
        self.check()
        scheduler = self.scheduler
        if scheduler.is_finishing and is_in_callback():  # a chain of callbacks may never end
            raise RuntimeError(
                "cannot submit a task from a callback: the cluster is closing or the program is "
                "exiting; wait for the last task before that"
            )
        entry = self.encode_function(fn)
        surroundings = scheduler.watch.encoded
        body: Any
        payloads, sources, encoder = None, None, self.payloads
        is_single = len(args) == 1 and not kwargs
        if is_single and plain(scheduler._handle, args[0]):
            body, codec = args[0], 0
        else:
            sources, args, kwargs = take_futures(args, kwargs)
            if sources:
                body, codec, payloads = encode_others(
                    encoder, args, kwargs, self.settings.read_only_args
                )
            elif is_single:
                body, codec, payloads = encoder.encode(args[0])
            else:
                body, codec, payloads = encoder.encode_call(args, kwargs)
        future: TaskFuture[Any] = TaskFuture(scheduler, self)
        task = Task(entry, future, -1, body, codec, self.settings.retries, node, self.timeout)
        task.payloads, task.depth, task.surroundings = payloads, self.depth, surroundings
        future._task = task
        try:
            self.futures.add(future)
            lane = self.lane if node < 0 else None
            if not sources:
                scheduler.submit((task,), lane)
            else:
                dependent = Dependent(task, sources, lane, self.settings.read_only_args)
                scheduler.submit_dependent(dependent, sources)
        except BaseException:  # the caller gets no future, so nothing else could end the task
            self.futures.discard(future)
            if not scheduler.withdraw(task):
                scheduler.abandon(future)
            raise
        if scheduler._subtasks is not None and (self.at_exit or self in scheduler.submitters):
            scheduler._subtasks.note_awaited(task)
        return future

    def prepare(self, fn: Callable[..., Any], counted: bool = True) -> Function:
        """Pickle the function once for many tasks. `counted` applies `max_tasks_per_child`."""
        self.check()
        return self.encode_function(fn, counted=counted)

    def encode_function(
        self, function: Any, mapped: bool = False, counted: bool = True
    ) -> Function:
        """Pickle the function with the limits of the settings, unless it is already prepared."""
        functions = self._functions
        if functions is None:
            with self._lock:
                functions = self._functions = self._functions or self._create_functions()
        if (limit := self._memory_limit) is not None and type(function) is not Function:
            if type(function) is Chunked:  # each item has the limit; sending its result has none
                function = Chunked(Limited(function.function, limit))
            else:
                function = Limited(function, limit)
        if (
            self.settings.max_tasks_per_child is not None
            and counted
            and type(function) is not Function
        ):
            function = Counted(function, self.settings.max_tasks_per_child)
        entry = function if type(function) is Function else functions.entry(function, mapped)
        scheduler = self.scheduler
        if scheduler.functions.gone or scheduler.payloads._unreferenced:  # `pump` does the rest
            scheduler.release_unused()
        scheduler.follow(entry)
        return entry

    def _create_functions(self) -> Functions:
        """Return the function table. The initializer is pickled at the first task."""
        initializer, arguments = self.settings.initializer, self.settings.initargs
        functions = self.scheduler.functions
        if initializer is None:
            return functions
        tasks_are_submitted()
        return functions.with_initializer(initializer, arguments)

    def check(self) -> None:
        """Raise if no task can be submitted."""
        if self.scheduler.foreign:
            with self._lock:
                if self.scheduler.foreign:
                    self._bind(attached.reattach_scheduler(self.scheduler.name))
        if self.broken is not None:
            raise InitializerError(str(self.broken)) from self.broken
        if self.is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        self.scheduler.check_open()
        if with_added_nodes:
            remove_idle(self.scheduler._handle)

    def wait_until(self, is_done: Callable[[], bool], timeout: float | None) -> bool:
        """Wait as `Scheduler.wait_until` does, and cancel the work after Ctrl-C."""
        try:
            return self.scheduler.wait_until(is_done, timeout)
        except KeyboardInterrupt:
            self.cancel_after_ctrl_c()
            raise

    def read_outcome(self, task: Outcome) -> tuple[bool, Any]:
        """Decode an answered task's outcome, as `Payloads.read` does."""
        succeeded, value = self.scheduler.payloads.read(task)
        if not succeeded:
            if task.kind == REFUSED and isinstance(value, InitializerError):
                self.broken = value
            elif task.kind == ERROR and task.position is not None and self.names_items:
                note_item(value, task.position)
        return succeeded, value

    def await_records(self) -> None:
        """Wait until the log records of the finished tasks are handled."""
        if (server := self.scheduler.watch.defaults.server) is not None:
            server.await_records()

    def pop_after_records(self, map_results: MapResults) -> Callable[[], Any]:
        """Return a function like `map_results.pop`, which the log records of its entry precede."""
        server, covered = self.scheduler.watch.defaults.server, -1

        def pop() -> Any:
            nonlocal covered
            entry = map_results.pop()
            if (finished := map_results.created - map_results.missing) != covered:
                self.await_records()
                covered = finished
            return entry

        return map_results.pop if server is None else pop

    def result_of(self, entry: Any) -> Any:
        """Return the result for an entry of a `MapResults`, or raise its exception."""
        if type(entry) is Outcome:
            if entry.outcome_codec == ITEM_PICKLE:  # the common case, with fewer calls
                return entry.unpickler_of_item.load(entry.outcome)
            succeeded, entry = self.read_outcome(entry)
            if not succeeded:
                try:
                    raise entry
                finally:
                    del entry  # its traceback refers to this frame
        return entry

    # ---- shutdown --------------------------------------------------------------------------------

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more tasks, as `Executor.shutdown` does."""
        self.is_shut_down = True
        if self.scheduler.foreign:
            return  # the submitted tasks belong to the parent process
        if cancel_futures:
            for future in list(self.futures):
                future.cancel()
            for map_results in list(self.maps):
                self.scheduler.cancel(map_results, CancelledError())
        if wait:
            with contextlib.suppress(ClosedError):  # closing the cluster ended all tasks
                self.wait_until(self.is_idle, None)
            self.await_records()
            self.callbacks.close()

    def abandon(self) -> None:
        """Cancel the tasks that have not started, and interrupt those that are running."""
        for receiver in [*self.futures, *self.maps]:
            self.scheduler.abandon(receiver)

    def cancel_work(self) -> None:
        """Like `abandon`, but the futures end as cancelled."""
        futures = [] if self.scheduler.foreign else list(self.futures)
        for future in futures:  # first, because an interrupted node starts its next task
            future.cancel()
        for map_results in list(self.maps):
            self.scheduler.abandon(map_results)
        for future in futures:
            future.interrupt(force=True)

    def cancel_after_ctrl_c(self) -> None:
        """Cancel the work of the executor or cluster whose wait a `KeyboardInterrupt` leaves."""
        if self in self.scheduler.submitters:
            cancel_cluster_work(self.scheduler._handle)
        elif self.at_exit and can_get_ctrl_c():
            self.cancel_work()

    def keep_alive(self) -> None:
        """Keep this object alive until its maps have finished."""
        if self.at_exit:
            busy = self.scheduler.busy
            busy.difference_update([one for one in list(busy) if one.is_idle()])
            busy.add(self)

    def is_idle(self) -> bool:
        """Return whether all submitted tasks have finished."""
        return not self.futures and not self.maps

    def is_usable(self) -> bool:
        """Return False after a failed initializer, a failed scheduler or a fork."""
        return self.broken is None and not (self.scheduler.gave_up or self.scheduler.foreign)


def check_recovery(handle: Handle, settings: TaskSettings) -> None:
    """Raise UsageError if the settings need replaced nodes, and the cluster replaces none."""
    if settings.max_tasks_per_child is not None and unpacked(watching(handle))[1] == "none":
        raise UsageError(
            f"cannot use max_tasks_per_child on cluster {handle.name!r}: with "
            "recovery='none' its nodes are not replaced; use another recovery setting"
        )


# The submitters with `at_exit`. A forked child does not wait for its parent's tasks.
executors: PerProcess[WeakSet[Submitter]] = PerProcess(WeakSet)
