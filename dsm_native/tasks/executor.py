"""`concurrent.futures.Executor` on the nodes of a cluster.

Several executors may use the same nodes at once. Each has its own initializer, limits and shutdown.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from dsm_native._base.validation import check_count, check_seconds
from dsm_native._native import upstream
from dsm_native._native.cluster.members import watching
from dsm_native._native.parsing import Count, Duration, deadline_of, parse_count
from dsm_native._native.tasks.mailbox import plain
from dsm_native._native.tasks.worker_channel import Function, MapResults, Outcome, Task
from dsm_native._typing import defer_imports
from dsm_native.attached import reattach_scheduler
from dsm_native.exceptions import ClosedError, InitializerError, UsageError
from dsm_native.health.detection import unpacked
from dsm_native.regions.region import Region
from dsm_native.shipping.pickling import tasks_are_submitted
from dsm_native.tasks.backlog import Lane
from dsm_native.tasks.callbacks import Calls
from dsm_native.tasks.dependencies import Dependent, encode_others
from dsm_native.tasks.future import TaskFuture
from dsm_native.tasks.inputs import take_futures
from dsm_native.tasks.maps import Chunked, Counted, results_of, rows_of, start_map
from dsm_native.tasks.memory_limit import Limited, MemoryLimit, check_memory_limit
from dsm_native.tasks.read_ahead import ReadAhead

if TYPE_CHECKING:
    from dsm_native.shipping.functions import Functions
    from dsm_native.tasks.scheduler import Scheduler
else:
    defer_imports(globals(), "Scheduler")

Params = ParamSpec("Params")
Result = TypeVar("Result")

_open_executors: weakref.WeakSet[ClusterExecutor]


class ClusterExecutor(futures.Executor):
    """A `concurrent.futures.Executor` on a cluster's nodes. `Cluster.executor` creates it.

    Large arrays in arguments and results pass through shared memory, and the receiver may change
    them. The tasks of a killed node run again, so make them idempotent or pass `retries=0`.
    Any number of threads may use an executor. After unpickling or a fork, it is an independent
    executor of that process with the same settings.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        retries: Count = 1,
        task_timeout: Duration | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        at_exit: bool = True,
        max_workers: Count | None = None,
        max_tasks_per_child: Count | None = None,
        read_only_args: bool = False,
        memory_limit: Count | str | None = None,
    ) -> None:
        size = check_memory_limit(memory_limit)
        self._memory_limit = None if size is None else MemoryLimit(size, os.urandom(8))
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if max_workers is not None:
            max_workers = check_count("max_workers", max_workers, 1, 1 << 62)
        if max_tasks_per_child is not None:
            max_tasks_per_child = check_count(
                "max_tasks_per_child", max_tasks_per_child, 1, 1 << 62
            )
            if unpacked(watching(scheduler._handle))[1] == "none":
                raise UsageError(
                    f"cannot use max_tasks_per_child on cluster {scheduler.name!r}: with "
                    "recovery='none' its nodes are not replaced; use another recovery setting"
                )
        self._settings = retries, task_timeout, initializer, tuple(initargs), at_exit
        self._worker_limit, self._task_limit = max_workers, max_tasks_per_child
        self._read_only = read_only_args
        self._retries = check_count("retries", retries, 0, 1_000_000)
        self._timeout = 0.0 if task_timeout is None else check_seconds("task_timeout", task_timeout)
        self._lock = threading.RLock()  # guards setup, which pickles the initializer
        self._is_shut_down = False
        self._bind(scheduler)

    def _bind(self, scheduler: Scheduler) -> None:
        self._functions: Functions | None = None
        self._broken: BaseException | None = None
        self._futures: set[TaskFuture[Any]] = set()
        self._unfinished_maps: set[MapResults] = set()
        self._callbacks = Calls()  # runs the callbacks of `add_done_callback`
        self._lane = None if self._worker_limit is None else Lane(self._worker_limit)
        self._payloads = scheduler.payloads.read_only() if self._read_only else scheduler.payloads
        if self._settings[-1]:
            _open_executors.add(self)
        self._scheduler = scheduler  # set last: other threads take it as the end of setup

    def __reduce__(self) -> tuple[Any, ...]:
        return _reattach_object, (
            self._scheduler.name,
            *self._settings,
            self._worker_limit,
            self._task_limit,
            self._read_only,
            self._memory_limit and self._memory_limit.size,
        )

    @property
    def _max_workers(self) -> int:
        """The number of tasks that run at once. Dask reads this, as on the standard executors."""
        nodes = max(1, len(self._scheduler.channels) - len(self._scheduler._backlog.gone))
        return min(nodes, self._worker_limit or nodes)

    # ---- submitting ----------------------------------------------------------------------------

    def submit(
        self, fn: Callable[Params, Result], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> TaskFuture[Result]:
        """Schedule `fn(*args, **kwargs)` on a node, without blocking.

        A future that is a direct argument is replaced by its result. The task uses no worker until
        then. If that future fails or is cancelled, so does the task.

        Args:
            fn: The function.
            *args: Its positional arguments.
            **kwargs: Its keyword arguments.

        Returns:
            The task's future.

        Raises:
            RuntimeError: If `shutdown` was called.
            InitializerError: If the initializer has failed.
            ClosedError: If the cluster is closed.
            Exception: Any error from pickling the function or its arguments.
        """
        return self._submit_to(-1, fn, args, kwargs)

    def _submit_to(
        self, node: int, fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> TaskFuture[Any]:
        """Submit a call to one node, or to any with -1. `fn` may be a result of `_prepare`."""
        self._check()
        scheduler = self._scheduler
        entry = self._entry(fn)
        body: Any
        payloads, sources, encoder = None, None, self._payloads
        sent_before = encoder.sent_bytes
        is_single = len(args) == 1 and not kwargs
        if is_single and plain(scheduler._handle, args[0]):
            body, codec = args[0], 0
        else:
            for value in (*args, *kwargs.values()) if kwargs else args:
                if issubclass(type(value), futures.Future):
                    sources, args, kwargs = take_futures(args, kwargs)
                    break
            if sources is not None:
                body, codec, payloads = encode_others(encoder, args, kwargs, self._read_only)
            elif is_single:
                body, codec, payloads = encoder.encode(args[0])
            else:
                body, codec, payloads = encoder.encode_call(args, kwargs)
        future: TaskFuture[Any] = TaskFuture(scheduler, self)
        task = Task(entry, future, -1, body, codec, self._retries, node, self._timeout)
        task.payloads = payloads
        future._task = task
        if type(body) in (bytes, str):
            future._argument_bytes = encoder.sent_bytes - sent_before + len(body)
        try:
            self._futures.add(future)
            lane = self._lane if node < 0 else None
            if sources is None:
                scheduler.submit((task,), lane)
            else:
                dependent = Dependent(task, sources, lane, self._read_only)
                scheduler.submit_dependent(dependent, sources)
        except BaseException:  # the caller gets no future, so nothing else could end the task
            self._futures.discard(future)
            if not scheduler.withdraw(task):
                scheduler.abandon(future)
            raise
        return future

    def _prepare(self, fn: Callable[..., Any], counted: bool = True) -> Function:
        """Pickle the function once for many tasks. `counted` applies `max_tasks_per_child`."""
        self._check()
        return self._entry(fn, counted=counted)

    def _entry(self, function: Any, mapped: bool = False, counted: bool = True) -> Function:
        functions = self._functions
        if functions is None:
            with self._lock:
                functions = self._functions = self._functions or self._create_functions()
        if (limit := self._memory_limit) is not None and type(function) is not Function:
            if (
                type(function) is Chunked
            ):  # each item has the limit, and sending its result has none
                function = Chunked(Limited(function.function, limit))
            else:
                function = Limited(function, limit)
        if self._task_limit is not None and counted and type(function) is not Function:
            function = Counted(function, self._task_limit)
        entry = function if type(function) is Function else functions.entry(function, mapped)
        self._scheduler.release_unused()
        self._scheduler.follow(entry)
        return entry

    def _create_functions(self) -> Functions:
        """Return the executor's function table. The initializer is pickled at the first task."""
        _, _, initializer, arguments, _ = self._settings
        functions = self._scheduler.functions
        if initializer is None:
            return functions
        tasks_are_submitted()
        return functions.with_initializer(initializer, arguments)

    def _check(self) -> None:
        if self._scheduler.foreign:
            with self._lock:
                if self._scheduler.foreign:
                    self._bind(reattach_scheduler(self._scheduler.name))
        if self._broken is not None:
            raise InitializerError(str(self._broken)) from self._broken
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        self._scheduler.check_open()

    def _read_outcome(self, task: Outcome) -> tuple[bool, Any]:
        """Decode an answered task's outcome, as `Payloads.read` does."""
        succeeded, value = self._scheduler.payloads.read(task)
        if not succeeded and isinstance(value, InitializerError):
            self._broken = value
        return succeeded, value

    def _result_of(self, entry: Any) -> Any:
        """Return the result for an entry of a `MapResults`, or raise its exception."""
        if type(entry) is Outcome:
            succeeded, entry = self._read_outcome(entry)
            if not succeeded:
                try:
                    raise entry
                finally:
                    del entry  # its traceback refers to this frame
        return entry

    # ---- maps ----------------------------------------------------------------------------------

    def map(
        self,
        fn: Callable[..., Result],
        *iterables: Iterable[Any],
        timeout: Duration | None = None,
        chunksize: Count = 1,
        buffersize: Count | None = None,
    ) -> Iterator[Result]:
        """Return an iterator over the results of `fn` for the items, in order.

        Each task gets its arguments as they were at submission. If the iterator ends early, by an
        error, a timeout, Ctrl-C or garbage collection, its tasks end too. Running ones get a
        KeyboardInterrupt.

        Args:
            fn: The function.
            iterables: One iterable per parameter of `fn`.
            timeout: Seconds from this call until the iterator raises TimeoutError.
            chunksize: The most items that are pickled together, and so may share objects. Small
                items are batched in any case.
            buffersize: The most tasks that are submitted before their results are taken. They are
                also limited to about 32 MiB. By default, the iterables are consumed at once.

        Returns:
            An iterator that yields each result, or raises the task's exception.

        Raises:
            ValueError: If `chunksize` or `buffersize` is less than 1.
        """
        if (chunksize := parse_count("chunksize", chunksize)) < 1:
            raise ValueError("chunksize must be >= 1.")
        end = deadline_of(timeout)
        if buffersize is not None:
            buffersize = check_count("buffersize", buffersize, 1, 1 << 30)
            results = self._buffered(fn, iterables, end, buffersize)
            next(results)  # submits the first tasks
            return results
        self._check()
        items, star = rows_of(iterables)
        return results_of(self, start_map(self, fn, items, star, min(chunksize, 1 << 30)), end)

    def _buffered(
        self, fn: Callable[..., Any], iterables: tuple[Any, ...], end: float | None, size: int
    ) -> Iterator[Any]:
        waiting: list[TaskFuture[Any]] = []
        rows = zip(*iterables, strict=False)
        ahead = ReadAhead(2 * self._max_workers)

        def fill(count: int) -> None:
            while len(waiting) < count and not ahead.is_full(len(waiting)):
                if (row := next(rows, None)) is None:
                    break
                waiting.append(self.submit(fn, *row))
                ahead.add(waiting[-1])

        try:
            fill(size)
            yield None
            while waiting:
                waiting[0]._await(None if end is None else end - time.monotonic())
                ahead.settle(waiting[0])
                fill(size + 1)
                yield waiting.pop(0).result()
        finally:
            for future in waiting:
                self._scheduler.abandon(future)

    # ---- shutdown --------------------------------------------------------------------------------

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more tasks. The nodes keep running.

        Args:
            wait: Whether to wait until the remaining tasks have finished.
            cancel_futures: Whether to cancel the tasks that have not started.
        """
        self._is_shut_down = True
        if self._scheduler.foreign:
            return  # the submitted tasks belong to the parent process
        if cancel_futures:
            for future in list(self._futures):
                future.cancel()
            for map_results in list(self._unfinished_maps):
                self._scheduler.cancel(map_results, futures.CancelledError())
        if wait:
            with contextlib.suppress(ClosedError):  # closing the cluster ended all tasks
                self._scheduler.wait_until(self._is_idle, None)
            self._callbacks.close()

    def _abandon(self) -> None:
        """Cancel the tasks that have not started, and interrupt those that are running."""
        for receiver in [*self._futures, *self._unfinished_maps]:
            self._scheduler.abandon(receiver)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Call `shutdown`. After Ctrl-C in the block, abandon the executor's tasks first."""
        if kind is not None and issubclass(kind, KeyboardInterrupt):
            self._abandon()
        self.shutdown()

    def _keep_alive(self) -> None:
        """Keep the executor alive until its maps have finished."""
        if self._settings[-1]:
            busy = self._scheduler.busy
            busy.difference_update([executor for executor in list(busy) if executor._is_idle()])
            busy.add(self)

    def _is_idle(self) -> bool:
        """Return whether all submitted tasks have finished."""
        return not self._futures and not self._unfinished_maps

    # ---- placement -------------------------------------------------------------------------------

    def at(
        self, *, node: Count | None = None, near: Any = None, region: Region | None = None
    ) -> Placed:
        """Return an object whose `submit` runs calls on one node.

        Args:
            node: The id of the node.
            near: A key. The node that holds its primary replica is used.
            region: The region of that key.

        Returns:
            An object with a `submit` method.

        Raises:
            UsageError: If the node is not running, both `node` and `near` are given, or `near` is
                given without `region`.
        """
        return Placed(self, self._scheduler.place(node, near, region))


def _reattach_object(cluster: str, *settings: Any) -> ClusterExecutor:
    return ClusterExecutor(reattach_scheduler(cluster), *settings)


class Placed:
    """Submits an executor's calls to one node. `ClusterExecutor.at` creates it."""

    def __init__(self, executor: ClusterExecutor, node: int) -> None:
        self._executor = executor
        self.node = node

    def submit(
        self, fn: Callable[Params, Result], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> TaskFuture[Result]:
        """Schedule `fn(*args, **kwargs)` on the selected node, without blocking.

        Args:
            fn: The function.
            *args: Its positional arguments.
            **kwargs: Its keyword arguments.

        Returns:
            The task's future.
        """
        return self._executor._submit_to(self.node, fn, args, kwargs)


_open_executors = weakref.WeakSet()


def _finish_all() -> None:
    """Finish all submitted tasks at interpreter exit, as the standard executors do."""
    for executor in list(_open_executors):
        executor.shutdown(wait=True)


upstream.call_before_threads_are_joined(_finish_all)
# A forked child exits without waiting for its parent's tasks.
os.register_at_fork(after_in_child=_open_executors.clear)
