"""`concurrent.futures.Executor` on the nodes of a cluster, and the maps under it.

Several executors may use the same nodes at once; each has its own initializer, retries and time-out
and its own end.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from dsm_native._base.validation import check_count, check_seconds
from dsm_native._native.mailbox import plain
from dsm_native._native.parsing import deadline_of, parse_count
from dsm_native._native.worker_channel import Function, MapResults, Outcome, Task
from dsm_native.attached import reattach_scheduler
from dsm_native.exceptions import ClosedError, InitializerError
from dsm_native.regions.region import Region
from dsm_native.tasks.callbacks import Calls
from dsm_native.tasks.future import TaskFuture
from dsm_native.tasks.maps import Chunk, Star, flat, results_of, start_map
from dsm_native.tasks.pickling import tasks_are_submitted

if TYPE_CHECKING:
    from dsm_native.tasks.functions import Functions
    from dsm_native.tasks.scheduler import Scheduler

Params = ParamSpec("Params")
Result = TypeVar("Result")

_open: weakref.WeakSet[ClusterExecutor]


class ClusterExecutor(futures.Executor):
    """Runs calls on the nodes of a cluster. Made by `Cluster.executor`; a context manager.

    As the standard library's executors; large arrays in arguments and results travel in shared
    memory and are copied when they are written to. Tasks of killed nodes run again, so they should
    be idempotent unless `retries=0`. Safe from any number of threads. It can be pickled; there, and
    in a forked child, it is one of that process's own, with the same settings.
    """

    def __init__(
        self,
        backend: Scheduler,
        retries: int = 1,
        task_timeout: float | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        at_exit: bool = True,
    ) -> None:
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        self._settings = retries, task_timeout, initializer, tuple(initargs), at_exit
        self._retries = check_count("retries", retries, 0, 1_000_000)
        self._timeout = 0.0 if task_timeout is None else check_seconds("task_timeout", task_timeout)
        self._lock = threading.RLock()  # of beginnings, which pickle the initializer
        self._shut = False
        self._begin(backend)

    def _begin(self, backend: Scheduler) -> None:
        self._functions: Functions | None = None
        self._broken: BaseException | None = None
        self._futures: set[TaskFuture[Any]] = set()
        self._unfinished_maps: set[MapResults] = set()  # maps that are not done
        self.calls = Calls()  # of add_done_callback
        if self._settings[-1]:
            _open.add(self)
        self._backend = backend  # last: by that, other threads know that all is there

    def __reduce__(self) -> tuple[Any, ...]:
        return _reattach_object, (self._backend.name, *self._settings)

    # ---- submitting ----------------------------------------------------------------------------

    def submit(
        self, fn: Callable[Params, Result], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> TaskFuture[Result]:
        """Schedules `fn(*args, **kwargs)` on a node and returns its future.

        What cannot be pickled raises here. RuntimeError after shutdown(), InitializerError once
        the initializer has failed, ClosedError after the cluster's end. Does not block.
        """
        return self.submit_to(-1, fn, args, kwargs)

    def submit_to(
        self, node: int, fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> TaskFuture[Any]:
        """The same on one node, or with -1 on any. `fn` may be what `prepared` has returned."""
        self._check()
        backend = self._backend
        entry = self._entry(fn)
        body: Any
        payloads = None
        if len(args) == 1 and not kwargs:
            body, codec = args[0], 0
            if not plain(backend._handle, body):
                body, codec, payloads = backend.payloads.encode(body)
        else:
            body, codec, payloads = backend.payloads.encode_call(args, kwargs)
        future: TaskFuture[Any] = TaskFuture(backend, self)
        task = Task(entry, future, -1, body, codec, self._retries, node, self._timeout)
        task.payloads = payloads
        future._task = task
        try:
            self._futures.add(future)
            backend.submit((task,))
        except BaseException:  # nobody has the future, so nobody wants the task
            task.receiver = None
            self._futures.discard(future)
            raise
        return future

    def prepared(self, fn: Callable[..., Any]) -> Function:
        """The function as it is now, pickled once for many tasks."""
        self._check()
        return self._entry(fn)

    def _entry(self, function: Any, mapped: bool = False) -> Function:
        functions = self._functions
        if functions is None:
            with self._lock:
                functions = self._functions = self._functions or self._own_functions()
        entry = function if type(function) is Function else functions.entry(function, mapped)
        self._backend.forget_surplus()
        self._backend.follow(entry)
        return entry

    def _own_functions(self) -> Functions:
        """Those after the initializer. How that travels is known when there are tasks."""
        _, _, initializer, arguments, _ = self._settings
        functions = self._backend.functions
        if initializer is None:
            return functions
        tasks_are_submitted()
        return functions.after(initializer, arguments)

    def _check(self) -> None:
        if self._backend.foreign:
            with self._lock:
                if self._backend.foreign:
                    self._begin(reattach_scheduler(self._backend.name))
        if self._broken is not None:
            raise InitializerError(str(self._broken)) from self._broken
        if self._shut:
            raise RuntimeError("cannot schedule new futures after shutdown")
        self._backend.check_open()

    def read(self, task: Outcome) -> tuple[bool, Any]:
        """What an answered task came to; see `Payloads.read`."""
        good, value = self._backend.payloads.read(task)
        if not good and isinstance(value, InitializerError):
            self._broken = value
        return good, value

    def result_of(self, entry: Any) -> Any:
        """What stands for a result in a MapResults, read; raises what its task has raised."""
        if type(entry) is Outcome:
            good, entry = self.read(entry)
            if not good:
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
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[Result]:
        """As the standard library's: an iterator of the results, in order.

        The iterables are consumed at once, and what is changed after this call arrives unchanged:
        all arguments are stored, the same array once. With `buffersize`, so many are at a time, as
        results are taken. When the iterator ends early, by an error, a time-out, Ctrl-C or because
        nobody has it any more, its tasks end, too: those that run by KeyboardInterrupt.
        `chunksize` items make one task; small tasks are sent together in any case. TimeoutError
        `timeout` seconds after this call.
        """
        if (chunksize := parse_count("chunksize", chunksize)) < 1:
            raise ValueError("chunksize must be >= 1.")
        end = deadline_of(timeout)
        if buffersize is not None:
            buffersize = check_count("buffersize", buffersize, 1, 1 << 30)
            results = self._buffered(fn, iterables, end, buffersize)
            next(results)  # submits the first ones
            return results
        self._check()
        if chunksize > 1:
            rows = zip(*iterables, strict=False)
            chunks = iter(lambda: [*itertools.islice(rows, chunksize)], [])
            map_results = start_map(self, Chunk(fn), chunks)
            return flat(results_of(self, map_results, end))
        if len(iterables) == 1:
            map_results = start_map(self, fn, iterables[0])
        else:
            map_results = start_map(self, Star(fn), zip(*iterables, strict=False))
        return results_of(self, map_results, end)

    def _buffered(
        self, fn: Callable[..., Any], iterables: tuple[Any, ...], end: float | None, size: int
    ) -> Iterator[Any]:
        waiting: list[TaskFuture[Any]] = []
        rows = zip(*iterables, strict=False)
        try:
            for row in itertools.islice(rows, size):
                waiting.append(self.submit(fn, *row))
            yield None
            while waiting:
                waiting[0]._await(None if end is None else end - time.monotonic())
                for row in itertools.islice(rows, 1):
                    waiting.append(self.submit(fn, *row))
                yield waiting.pop(0).result()
        finally:
            for future in waiting:
                self._backend.abandon(future)

    # ---- ending --------------------------------------------------------------------------------

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """No more tasks; with `cancel_futures`, those that have not begun are cancelled.

        With `wait`, returns when all others are done. The nodes stay.
        """
        self._shut = True
        if self._backend.foreign:
            return  # what was submitted is the parent process's
        if cancel_futures:
            for future in list(self._futures):
                future.cancel()
            for map_results in list(self._unfinished_maps):
                self._backend.cancel(map_results, futures.CancelledError())
        if wait:
            with contextlib.suppress(ClosedError):  # the cluster's end was that of all tasks
                self._backend.wait_until(self.idle, None)
            self.calls.close()

    def abandon(self) -> None:
        """Nobody wants what was submitted: what has not begun never will, what runs ends soon."""
        for receiver in [*self._futures, *self._unfinished_maps]:
            self._backend.abandon(receiver)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Ends as shutdown() does. Ctrl-C in the block ends its tasks, too."""
        if kind is not None and issubclass(kind, KeyboardInterrupt):
            self.abandon()
        self.shutdown()

    def hold(self) -> None:
        """A map begins, which is to be done in the end, whether or not anybody has the executor."""
        if self._settings[-1]:
            busy = self._backend.busy
            busy.difference_update([pool for pool in list(busy) if pool.idle()])
            busy.add(self)

    def idle(self) -> bool:
        """Whether all that was submitted is done."""
        return not self._futures and not self._unfinished_maps

    # ---- placing -------------------------------------------------------------------------------

    def at(
        self, *, node: int | None = None, near: Any = None, region: Region | None = None
    ) -> Placed:
        """Submits to one node: `node`, or the one that holds the primary of the key `near`."""
        return Placed(self, self._backend.place(node, near, region))


def _reattach_object(cluster: str, *settings: Any) -> ClusterExecutor:
    return ClusterExecutor(reattach_scheduler(cluster), *settings)


class Placed:
    """An executor's calls on one node; made by `ClusterExecutor.at`."""

    def __init__(self, pool: ClusterExecutor, node: int) -> None:
        self._pool = pool
        self.node = node

    def submit(
        self, fn: Callable[Params, Result], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> TaskFuture[Result]:
        """As the executor's, on this node."""
        return self._pool.submit_to(self.node, fn, args, kwargs)


_open = weakref.WeakSet()


def _finish_all() -> None:
    """At the interpreter's end, what was submitted is done first, as the standard library does."""
    for pool in list(_open):
        pool.shutdown(wait=True)


threading._register_atexit(_finish_all)  # type: ignore[attr-defined]
# A forked child ends without waiting for what its parent submitted.
os.register_at_fork(after_in_child=_open.clear)
