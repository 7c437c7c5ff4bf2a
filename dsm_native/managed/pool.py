"""`multiprocessing.Pool` on the nodes of a cluster.

Unless it is given a cluster, a pool starts a private one with one node per process and ends it.
"""

from __future__ import annotations

import os
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from functools import partial
from pickle import PicklingError
from typing import Any, TypeVar, cast

from dsm_native._base.validation import NODES_MAX, check_count, check_name, processors
from dsm_native._native.parsing import Count, parse_count
from dsm_native.attached import reattach
from dsm_native.cluster.cluster import Cluster
from dsm_native.exceptions import DSMError
from dsm_native.managed.logs import LogServer, LogSettings
from dsm_native.managed.results import AsyncResult, Parts, ResultIterator, UnsentTask
from dsm_native.managed.workers import Preparation, is_measuring_coverage, start_worker
from dsm_native.shipping.libraries import reduce_for_pool
from dsm_native.shipping.script_globals import WithGlobals
from dsm_native.shipping.top_level import GuardedScript, find_guarded_script
from dsm_native.tasks.executor import ClusterExecutor
from dsm_native.tasks.maps import Chunk, chunks_of
from dsm_native.tasks.read_ahead import ReadAhead

CHUNKS_PER_WORKER = 4  # the default chunking of `multiprocessing`
STRIPES = 64  # a pool's cluster stores little

Call = Callable[..., Any]
Kwds = Mapping[str, Any] | None
Callback = Callable[[Any], object] | None
Result = TypeVar("Result", AsyncResult, ResultIterator)


class Pool:
    """A pool of worker processes with the methods, results and errors of `multiprocessing.Pool`.

    Functions may be lambdas. A killed worker is replaced, and its task runs once more before it
    raises `WorkerLostError`. The program's exit does not wait for outstanding calls. Workers run
    the top level of a script that creates the pool under its main guard.

    Args:
        processes: The number of workers, at most 63. Defaults to the number of CPUs.
        initializer: Runs once in each worker.
        initargs: The arguments of `initializer`.
        maxtasksperchild: The number of tasks after which a worker is replaced.
        cluster: A cluster, or its name, whose nodes are the workers. Defaults to a private one.

    Raises:
        ValueError: If `processes` or `maxtasksperchild` is less than 1.
        TypeError: If `initializer` is not callable.
    """

    def __init__(
        self,
        processes: Count | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: Count | None = None,
        *,
        cluster: Cluster | str | None = None,
    ) -> None:
        if maxtasksperchild is not None:
            maxtasksperchild = check_count("maxtasksperchild", maxtasksperchild, 1, 1 << 62)
        processes = None if processes is None else parse_count("processes", processes)
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if isinstance(cluster, str):
            cluster = cast(Cluster, reattach(check_name(cluster)))
        self._own = None
        first, arguments = initializer, () if initializer is None else tuple(initargs)
        self._logs = LogServer()
        if cluster is None:
            count = min(processes or processors(), NODES_MAX)
            cluster = self._own = Cluster(count, 1, stripes=STRIPES, _private=True)
            try:
                guarded = _run_top_level(cluster)
                first = Preparation(initializer, guarded, LogSettings(self._logs), cluster.name)
            except BaseException:
                self._logs.close()
                cluster.close()
                raise
        self._processes = processes or cluster.node_count
        self._executor = ClusterExecutor(
            cluster._get_scheduler(),
            initializer=first,
            initargs=arguments,
            at_exit=False,
            max_tasks_per_child=maxtasksperchild,
        )
        self._running = True
        self._results: weakref.WeakSet[Any] = weakref.WeakSet()
        if self._own is not None:
            parts = os.getpid(), self._results, self._executor, self._own
            weakref.finalize(self._own, self._logs.close).atexit = False
            # The cluster is closed at exit anyway.
            weakref.finalize(self, _finalize_unreferenced, *parts).atexit = False
            if initializer is not None:  # the initializer may be the workers' only job
                nothing = self._executor._prepare(int, counted=False)
                for node in range(count):
                    self._executor._submit_to(node, nothing, (), {})

    def _submitter(self, func: Call) -> Callable[[list[Any]], Future[Any]]:
        """Return a function that submits chunks. `func` and its globals are pickled once."""
        prepared = self._executor._prepare(Chunk(func))
        return lambda chunk: self._executor._submit_to(-1, prepared, (chunk,), {})

    # ---- one call --------------------------------------------------------------------------------

    def apply(self, func: Call, args: Iterable[Any] = (), kwds: Kwds = None) -> Any:
        """Run ``func(*args, **kwds)`` on a worker and return its result or raise its exception."""
        return self.apply_async(func, args, kwds).get()

    def apply_async(
        self,
        func: Call,
        args: Iterable[Any] = (),
        kwds: Kwds = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start ``func(*args, **kwds)`` on a worker.

        Args:
            func: The function.
            args: Its positional arguments.
            kwds: Its keyword arguments.
            callback: Called with the result, in another thread.
            error_callback: Called with the exception, in another thread.

        Returns:
            The pending result.

        Raises:
            ValueError: If the pool is closed.
        """
        self._check()
        part = _try_submit(lambda: self._executor.submit(func, *args, **(kwds or {})))
        return self._track(AsyncResult([part], _only, callback, error_callback))

    # ---- many calls ------------------------------------------------------------------------------

    def map(self, func: Call, iterable: Iterable[Any], chunksize: Count | None = None) -> list[Any]:
        """Return ``[func(item) for item in iterable]``, computed by the workers.

        Args:
            func: The function.
            iterable: The items.
            chunksize: The number of items per task. Defaults to about four tasks per worker.

        Raises:
            ValueError: If the pool is closed or `chunksize` is negative.
        """
        return self.starmap(func, _rows(iterable), chunksize)

    def map_async(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: Count | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start ``func(item)`` for each item, and return the pending list of results.

        Args:
            func: The function.
            iterable: The items.
            chunksize: The number of items per task. Defaults to about four tasks per worker.
            callback: Called with the list of results, in another thread.
            error_callback: Called with the exception, in another thread.

        Raises:
            ValueError: If the pool is closed.
        """
        return self._map(func, _rows(iterable), chunksize, callback, error_callback)

    def starmap(
        self, func: Call, iterable: Iterable[Iterable[Any]], chunksize: Count | None = None
    ) -> list[Any]:
        """Return ``[func(*item) for item in iterable]``, computed by the workers.

        Args:
            func: The function.
            iterable: The arguments of each call.
            chunksize: The number of items per task. Defaults to about four tasks per worker.

        Raises:
            ValueError: If the pool is closed.
        """
        results: list[Any] = self._map(func, iterable, chunksize, blocking=True).get()
        return results

    def starmap_async(
        self,
        func: Call,
        iterable: Iterable[Iterable[Any]],
        chunksize: Count | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start ``func(*item)`` for each item, and return the pending list of results.

        Args:
            func: The function.
            iterable: The arguments of each call.
            chunksize: The number of items per task. Defaults to about four tasks per worker.
            callback: Called with the list of results, in another thread.
            error_callback: Called with the exception, in another thread.

        Raises:
            ValueError: If the pool is closed.
        """
        return self._map(func, iterable, chunksize, callback, error_callback)

    def imap(self, func: Call, iterable: Iterable[Any], chunksize: Count = 1) -> ResultIterator:
        """Return an iterator over ``func(item)`` for each item, in order.

        The input is read at most 1,024 tasks or about 32 MiB ahead of the results that were taken.

        Args:
            func: The function.
            iterable: The items. It may be infinite.
            chunksize: The number of items per task.

        Raises:
            ValueError: If the pool is closed or `chunksize` is less than 1.
        """
        return self._imap(func, iterable, chunksize, True)

    def imap_unordered(
        self, func: Call, iterable: Iterable[Any], chunksize: Count = 1
    ) -> ResultIterator:
        """Return an iterator like that of `imap`, with results in the order of completion.

        Args:
            func: The function.
            iterable: The items. It may be infinite.
            chunksize: The number of items per task.

        Raises:
            ValueError: If the pool is closed or `chunksize` is less than 1.
        """
        return self._imap(func, iterable, chunksize, False)

    def _map(
        self,
        func: Call,
        rows: Iterable[Iterable[Any]],
        chunksize: Count | None,
        callback: Callback = None,
        error_callback: Callback = None,
        blocking: bool = False,
    ) -> AsyncResult:
        chunksize = None if chunksize is None else parse_count("chunksize", chunksize)
        if chunksize is not None and chunksize < 0:
            raise ValueError(
                f"cannot map with chunksize={chunksize}: pass a positive number of items per "
                "task, or None to choose one automatically"
            )
        self._check()
        rows = list(rows)
        size = chunksize or -(-len(rows) // (self._processes * CHUNKS_PER_WORKER)) or 1
        submit, ahead = self._submitter(func), ReadAhead(2 * self._processes)
        parts: Parts = []
        for chunk in chunks_of(rows, size):
            parts.append(submit(chunk) if blocking else _try_submit(submit, chunk))
            if blocking:
                ahead.add(parts[-1])
                while ahead.is_full(0):
                    self._executor._scheduler.wait_until(ahead.has_finished, None)
        return self._track(AsyncResult(parts, _all, callback, error_callback))

    def _imap(
        self, func: Call, iterable: Iterable[Any], chunksize: Count, ordered: bool
    ) -> ResultIterator:
        self._check()
        if (chunksize := parse_count("chunksize", chunksize)) < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize:n}")
        submit = partial(_try_submit, self._submitter(func))
        chunks = chunks_of(_rows(iterable), chunksize)
        return self._track(ResultIterator(submit, chunks, ordered, self._processes))

    # ---- shutdown --------------------------------------------------------------------------------

    def _check(self) -> None:
        if not self._running:
            raise ValueError("Pool not running")

    def _track(self, result: Result) -> Result:
        self._results.add(result)
        return result

    def close(self) -> None:
        """Accept no more calls. Outstanding calls continue."""
        self._running = False

    def join(self) -> None:
        """Wait for all calls, then end the workers.

        Raises:
            ValueError: If neither `close` nor `terminate` was called.
        """
        if self._running:
            raise ValueError("Pool is still running")
        _end(self._results, self._executor, self._own)
        self._logs.close()

    def terminate(self) -> None:
        """Cancel the outstanding calls and end the workers."""
        self._running = False
        for result in list(self._results):
            if isinstance(result, ResultIterator):
                result.stop()
        self._executor._abandon()
        self._executor.shutdown(wait=False)
        if self._own is not None:
            self._own.close()
        self._logs.close()

    def __enter__(self) -> Pool:
        self._check()
        return self

    def __exit__(self, *exception: object) -> None:
        self.terminate()

    def __reduce__(self) -> tuple[Any, ...]:
        return _same_pool, (self._executor, self._processes)


def _run_top_level(cluster: Cluster) -> GuardedScript | None:
    """Run a guarded script's top level in all workers, and choose how tasks are pickled.

    Returns:
        The script, or None if there is none or its top level failed.
    """
    scheduler, guarded = cluster._get_scheduler(), find_guarded_script()
    scheduler.payloads.extension = lambda: reduce_for_pool
    if guarded is None:
        return None
    executor = ClusterExecutor(scheduler, 0, at_exit=False)
    arguments = guarded, is_measuring_coverage()
    nodes = range(cluster.node_count)
    starts = [executor._submit_to(node, start_worker, arguments, {}) for node in nodes]
    errors = [error for start in starts if (error := start.exception()) is not None]
    if not errors:
        scheduler.payloads.extension = partial(WithGlobals, guarded.names)
        return guarded
    if len(errors) < len(starts):
        cluster.restart_nodes()  # all workers must treat the script's definitions alike
    warnings.warn(
        f"the top level of {guarded.file} raised {errors[0]!r} in a pool worker, so workers get "
        f"only the globals that their functions use; move that statement under the main guard",
        RuntimeWarning,
        stacklevel=3,
    )
    return None


def _end(results: weakref.WeakSet[Any], executor: ClusterExecutor, cluster: Cluster | None) -> None:
    """Wait for all calls, then end the workers."""
    for result in list(results):
        result.read_done()
    executor.shutdown()
    if cluster is not None:
        cluster.close()


def _finalize_unreferenced(
    pid: int, results: weakref.WeakSet[Any], executor: ClusterExecutor, cluster: Cluster
) -> None:
    """Finalize an unreferenced pool. Its calls continue, as in `multiprocessing`."""
    if pid != os.getpid() or cluster.closed or (executor._is_idle() and not results):
        cluster.close()
    else:
        threading.Thread(target=_end, args=(results, executor, cluster), daemon=True).start()


def _same_pool(executor: Any, processes: int, _limit: int | None = None) -> Pool:
    """Unpickle a pool. It submits to the same workers but does not own them."""
    pool = Pool.__new__(Pool)
    pool._own, pool._executor, pool._processes, pool._logs = None, executor, processes, LogServer()
    pool._running, pool._results = True, weakref.WeakSet()
    return pool


def _try_submit(submit: Callable[..., Future[Any]], *args: Any) -> Future[Any]:
    """Submit a task. As in `multiprocessing`, arguments that cannot be pickled fail its result."""
    try:
        return submit(*args)
    except (TypeError, AttributeError, ValueError, NotImplementedError, PicklingError) as error:
        if isinstance(error, DSMError):
            raise
        return UnsentTask(error)


def _rows(items: Iterable[Any]) -> Iterator[tuple[Any]]:
    return ((item,) for item in items)


def _only(results: list[Any]) -> Any:
    return results[0]


def _all(lists: list[list[Any]]) -> list[Any]:
    return [result for results in lists for result in results]
