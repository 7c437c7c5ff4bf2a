"""`multiprocessing.Pool` whose workers are the nodes of a cluster.

Without a cluster it starts one of its own, of so many nodes, which ends with it.
"""

from __future__ import annotations

import itertools
import os
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, TypeVar, cast

from dsm_native._base.validation import NODES_MAX, check_count, check_name, processors
from dsm_native._native.parsing import parse_count
from dsm_native.attached import reattach
from dsm_native.cluster.cluster import Cluster
from dsm_native.managed.results import AsyncResult, Parts, ResultIterator
from dsm_native.managed.workers import Preparation
from dsm_native.nodes.lifetimes import leave_soon
from dsm_native.tasks.executor import ClusterExecutor
from dsm_native.tasks.maps import Chunk

CHUNKS_PER_WORKER = 4  # as `multiprocessing` cuts what it maps
STRIPES = 64  # a pool's cluster keeps little

Call = Callable[..., Any]
Kwds = Mapping[str, Any] | None
Told = Callable[[Any], object] | None
Result = TypeVar("Result", AsyncResult, ResultIterator)


class Pool:
    """As `multiprocessing.Pool`: the same methods, with the same results and errors.

    processes: default, the number of processors. A worker that is killed is replaced, and its task
    runs again, once; then WorkerLostError. Functions may be lambdas. cluster: run on its nodes.
    There are 63 workers at most. As there, the program's end does not wait for calls.
    """

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        *,
        cluster: Cluster | str | None = None,
    ) -> None:
        if maxtasksperchild is not None:
            maxtasksperchild = check_count("maxtasksperchild", maxtasksperchild, 1, 1 << 62)
        if processes is not None and (processes := parse_count("processes", processes)) < 1:
            raise ValueError("Number of processes must be at least 1")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if isinstance(cluster, str):
            cluster = cast(Cluster, reattach(check_name(cluster)))
        self._own = None
        first, arguments = initializer, () if initializer is None else tuple(initargs)
        if cluster is None:
            first = Preparation(initializer)
            count = min(processes or processors(), NODES_MAX)
            cluster = self._own = Cluster(count, 1, stripes=STRIPES, _private=True)
        self._processes = processes or cluster.node_count
        self._limit = maxtasksperchild
        self._executor = ClusterExecutor(cluster._backend(), 1, None, first, arguments, False)
        self._running = True
        self._results: weakref.WeakSet[Any] = weakref.WeakSet()
        if self._own is not None:
            parts = os.getpid(), self._results, self._executor, self._own
            weakref.finalize(self, _forsake, *parts).atexit = False  # it is closed then anyway
            if initializer is not None:  # it may be all that they are to do
                for node in range(count):
                    self._executor.submit_to(node, int, (), {})

    def _counted(self, func: Call) -> Call:
        return func if self._limit is None else _Counted(func, self._limit)

    def _submitter(self, func: Call) -> Callable[[list[Any]], Future[Any]]:
        """What submits chunks of arguments. The globals of `func` may be large: they go once."""
        prepared = self._executor.prepared(self._counted(Chunk(func)))
        return lambda chunk: self._executor.submit_to(-1, prepared, (chunk,), {})

    # ---- one call --------------------------------------------------------------------------------

    def apply(self, func: Call, args: Iterable[Any] = (), kwds: Kwds = None) -> Any:
        """``func(*args, **kwds)`` on a worker. Blocks."""
        return self.apply_async(func, args, kwds).get()

    def apply_async(
        self,
        func: Call,
        args: Iterable[Any] = (),
        kwds: Kwds = None,
        callback: Told = None,
        error_callback: Told = None,
    ) -> AsyncResult:
        """The same without waiting; a thread calls `callback` or `error_callback`."""
        self._check()
        parts: Parts = [self._executor.submit(self._counted(func), *args, **(kwds or {}))]
        return self._noted(AsyncResult(parts, _only, callback, error_callback))

    # ---- many calls ------------------------------------------------------------------------------

    def map(self, func: Call, iterable: Iterable[Any], chunksize: int | None = None) -> list[Any]:
        """[func(item) for item in iterable], in order. Blocks."""
        return self._map(func, _rows(iterable), chunksize).get()  # type: ignore[no-any-return]

    def map_async(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Told = None,
        error_callback: Told = None,
    ) -> AsyncResult:
        """The same without waiting."""
        return self._map(func, _rows(iterable), chunksize, callback, error_callback)

    def starmap(
        self, func: Call, iterable: Iterable[Iterable[Any]], chunksize: int | None = None
    ) -> list[Any]:
        """``[func(*item) for item in iterable]``, in order. Blocks."""
        return self._map(func, iterable, chunksize).get()  # type: ignore[no-any-return]

    def starmap_async(
        self,
        func: Call,
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        callback: Told = None,
        error_callback: Told = None,
    ) -> AsyncResult:
        """The same without waiting."""
        return self._map(func, iterable, chunksize, callback, error_callback)

    def imap(self, func: Call, iterable: Iterable[Any], chunksize: int = 1) -> ResultIterator:
        """An iterator of the results in order, each as soon as it is there."""
        return self._imap(func, iterable, chunksize, True)

    def imap_unordered(
        self, func: Call, iterable: Iterable[Any], chunksize: int = 1
    ) -> ResultIterator:
        """An iterator of the results in the order in which they come."""
        return self._imap(func, iterable, chunksize, False)

    def _map(
        self,
        func: Call,
        rows: Iterable[Iterable[Any]],
        chunksize: int | None,
        callback: Told = None,
        error_callback: Told = None,
    ) -> AsyncResult:
        chunksize = None if chunksize is None else parse_count("chunksize", chunksize)
        self._check()
        rows = list(rows)
        size = chunksize or -(-len(rows) // (self._processes * CHUNKS_PER_WORKER)) or 1
        parts = [*map(self._submitter(func), _chunks(iter(rows), size))]
        return self._noted(AsyncResult(parts, _all, callback, error_callback))

    def _imap(
        self, func: Call, iterable: Iterable[Any], chunksize: int, ordered: bool
    ) -> ResultIterator:
        self._check()
        if (chunksize := parse_count("chunksize", chunksize)) < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize:n}")
        submit = self._submitter(func)
        return self._noted(ResultIterator(submit, _chunks(_rows(iterable), chunksize), ordered))

    # ---- its end ---------------------------------------------------------------------------------

    def _check(self) -> None:
        if not self._running:
            raise ValueError("Pool not running")

    def _noted(self, result: Result) -> Result:
        self._results.add(result)
        return result

    def close(self) -> None:
        """No more calls; those that were made go on."""
        self._running = False

    def join(self) -> None:
        """After close() or terminate(): waits for the calls, then ends the workers."""
        if self._running:
            raise ValueError("Pool is still running")
        _end(self._results, self._executor, self._own)

    def terminate(self) -> None:
        """Ends the calls that are not done, and the workers."""
        self._running = False
        for result in list(self._results):
            if isinstance(result, ResultIterator):
                result.stop()
        self._executor.abandon()
        self._executor.shutdown(wait=False)
        if self._own is not None:
            self._own.close()

    def __enter__(self) -> Pool:
        self._check()
        return self

    def __exit__(self, *exception: object) -> None:
        self.terminate()

    def __reduce__(self) -> tuple[Any, ...]:
        return _same_pool, (self._executor, self._processes, self._limit)


def _end(results: weakref.WeakSet[Any], executor: ClusterExecutor, cluster: Cluster | None) -> None:
    """Waits for all calls, then ends the workers."""
    for result in list(results):
        result.read_done()
    executor.shutdown()
    if cluster is not None:
        cluster.close()


def _forsake(
    pid: int, results: weakref.WeakSet[Any], executor: ClusterExecutor, cluster: Cluster
) -> None:
    """Nobody has the pool any more: its calls go on, as those of `multiprocessing` do."""
    if pid != os.getpid() or cluster.closed or (executor.idle() and not results):
        cluster.close()
    else:
        threading.Thread(target=_end, args=(results, executor, cluster), daemon=True).start()


def _same_pool(executor: Any, processes: int, limit: int | None) -> Pool:
    """In another process: calls of its own on the same workers, which are not its own."""
    pool = Pool.__new__(Pool)
    pool._own, pool._executor, pool._processes, pool._limit = None, executor, processes, limit
    pool._running, pool._results = True, weakref.WeakSet()
    return pool


_begun = itertools.count(1)  # tasks of this process, on a node


class _Counted:
    """A call after which its process makes room for another, if it was one too many."""

    def __init__(self, function: Call, limit: int) -> None:
        self.function, self._limit = function, limit

    def __call__(self, /, *args: Any, **kwds: Any) -> Any:
        try:
            return self.function(*args, **kwds)
        finally:
            if next(_begun) >= self._limit:
                leave_soon()


def _rows(items: Iterable[Any]) -> Iterator[tuple[Any]]:
    return ((item,) for item in items)


def _chunks(rows: Iterator[Iterable[Any]], size: int) -> Iterator[list[Any]]:
    return iter(lambda: [*itertools.islice(rows, size)], [])


def _only(results: list[Any]) -> Any:
    return results[0]


def _all(lists: list[list[Any]]) -> list[Any]:
    return [result for results in lists for result in results]
