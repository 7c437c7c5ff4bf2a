"""The methods of `Pool` that submit calls, and how they divide items into tasks."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from functools import partial
from pickle import PicklingError
from typing import Any, TypeVar

from dsm_native._native.parsing import Count, parse_count
from dsm_native.exceptions import DSMError
from dsm_native.managed.results import AsyncResult, Parts, ResultIterator, UnsentTask
from dsm_native.tasks.executor import ClusterExecutor
from dsm_native.tasks.maps import Chunk, chunks_of
from dsm_native.tasks.read_ahead import ReadAhead

CHUNKS_PER_WORKER = 4  # the default chunking of `multiprocessing`

Call = Callable[..., Any]
Kwds = Mapping[str, Any] | None
Callback = Callable[[Any], object] | None
Result = TypeVar("Result", AsyncResult, ResultIterator)


class PoolCalls:
    """The base class of `Pool`, which sets these attributes and owns the workers."""

    _executor: ClusterExecutor
    _processes: int
    _running: bool
    _results: weakref.WeakSet[Any]

    def _check(self) -> None:
        if not self._running:
            raise ValueError("Pool not running")

    def _track(self, result: Result) -> Result:
        self._results.add(result)
        return result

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
