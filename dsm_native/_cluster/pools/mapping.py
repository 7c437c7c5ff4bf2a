"""The methods of `Pool` that submit calls."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from pickle import PicklingError
from typing import Any, TypeVar

from dsm_native._base.progress import check_progress, open_progress
from dsm_native._cluster.pools.results import AsyncResult, ResultIterator, count_known
from dsm_native._native.parsing import Count, parse_count
from dsm_native._native.tasks.worker_channel import MapResults, Supply
from dsm_native._native.weak_set import WeakSet
from dsm_native._tasks.scheduling.maps import (
    AHEAD_MAX,
    AHEAD_MIN,
    Chunked,
    MapFuture,
    choose_chunk_test,
    run_map,
    submit_all,
)
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native._tasks.shipping.functions import has_state
from dsm_native._tasks.shipping.sharing import is_mutable
from dsm_native.exceptions import DSMError

CHUNK_MAX = 1 << 30
CHUNKS_PER_WORKER = 4  # the default chunking of `multiprocessing`

Call = Callable[..., Any]
Kwds = Mapping[str, Any] | None
Callback = Callable[[Any], object] | None
Progress = Callable[[int], object] | bool | None
Result = TypeVar("Result", AsyncResult, ResultIterator)


class PoolCalls:
    """The base class of `Pool`, which sets these attributes."""

    _submitter: Submitter
    _processes: int
    _running: bool
    _results: WeakSet[Any]

    def _check(self) -> None:
        if not self._running:
            raise ValueError("Pool not running")

    def _track(self, result: Result) -> Result:
        self._results.add(result)
        return result

    def _supply(
        self, func: Call, items: Iterable[Any], chunk: int, raises: bool = False, **options: Any
    ) -> Supply:
        """Return the supply of a map. `func` and its globals are pickled once.

        A chunk is a task of `multiprocessing`. It has its own copy of a callable with state, and it
        counts once for `maxtasksperchild`. It is split only if the program cannot tell.
        """
        submitter = self._submitter
        function = submitter.prepare(Chunked(func))
        whole = submitter.settings.max_tasks_per_child is not None or (
            chunk > 1 and is_mutable(func)
        )
        sliced = not has_state(func)
        results = MapResults(
            submitter, self._processes, wrapped=True, sliced=sliced, whole=whole, **options
        )
        is_item_error = None if raises else _is_pickling_error
        payloads = submitter.payloads
        if not options.get("prompt"):  # the program runs while an iterator's input is read
            payloads = payloads.for_items(items)
        return Supply(
            function,
            results,
            items,
            payloads,
            chunk,
            is_item_error,
            choose_chunk_test(whole, chunk),
        )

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
        future: Future[Any]
        try:
            future = self._submitter.submit(func, tuple(args), dict(**(kwds or {})))
        except Exception as error:
            if not _is_pickling_error(error):
                raise
            future = Future()
            future.set_exception(error)
        return self._track(AsyncResult(future, callback, error_callback))

    # ---- many calls ------------------------------------------------------------------------------

    def map(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: Count | None = None,
        *,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Return ``[func(item) for item in iterable]``, computed by the workers.

        Args:
            func: The function.
            iterable: The items.
            chunksize: The number of items per chunk. Defaults to about four chunks per worker.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            return_exceptions: Whether an exception, a crash or a timeout takes its item's place in
                the results.

        Raises:
            ValueError: If the pool is closed or `chunksize` is negative.
        """
        return self._map(func, iterable, chunksize, False, progress, return_exceptions)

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
            chunksize: The number of items per chunk. Defaults to about four chunks per worker.
            callback: Called with the list of results, in another thread.
            error_callback: Called with the exception, in another thread.

        Raises:
            ValueError: If the pool is closed.
        """
        return self._map_async(func, iterable, chunksize, False, (callback, error_callback))

    def starmap(
        self,
        func: Call,
        iterable: Iterable[Iterable[Any]],
        chunksize: Count | None = None,
        *,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Return ``[func(*item) for item in iterable]``, computed by the workers.

        Args:
            func: The function.
            iterable: The arguments of each call.
            chunksize: The number of items per chunk. Defaults to about four chunks per worker.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            return_exceptions: Whether an exception, a crash or a timeout takes its item's place in
                the results.

        Raises:
            ValueError: If the pool is closed.
        """
        return self._map(func, iterable, chunksize, True, progress, return_exceptions)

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
            chunksize: The number of items per chunk. Defaults to about four chunks per worker.
            callback: Called with the list of results, in another thread.
            error_callback: Called with the exception, in another thread.

        Raises:
            ValueError: If the pool is closed.
        """
        return self._map_async(func, iterable, chunksize, True, (callback, error_callback))

    def imap(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: Count = 1,
        *,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> ResultIterator:
        """Return an iterator over ``func(item)`` for each item, in order.

        The input is read at most 1,024 chunks or about 32 MiB ahead of the results taken so far.

        Args:
            func: The function.
            iterable: The items. It may be infinite.
            chunksize: The number of items per chunk.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            return_exceptions: Whether an exception, a crash or a timeout takes its item's place in
                the results.

        Raises:
            ValueError: If the pool is closed or `chunksize` is less than 1.
        """
        return self._imap(func, iterable, chunksize, True, progress, return_exceptions)

    def imap_unordered(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: Count = 1,
        *,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> ResultIterator:
        """Return an iterator like that of `imap`, with results in the order of completion.

        Args:
            func: The function.
            iterable: The items. It may be infinite.
            chunksize: The number of items per chunk.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            return_exceptions: Whether an exception, a crash or a timeout takes its item's place in
                the results.

        Raises:
            ValueError: If the pool is closed or `chunksize` is less than 1.
        """
        return self._imap(func, iterable, chunksize, False, progress, return_exceptions)

    def _list_chunks(self, iterable: Iterable[Any], chunksize: Count | None) -> tuple[Any, int]:
        """Return the items as a sequence, and the size of a chunk."""
        chunksize = None if chunksize is None else parse_count("chunksize", chunksize)
        if chunksize is not None and chunksize < 0:
            raise ValueError(
                f"cannot map with chunksize={chunksize}: pass a positive number of items per "
                "task, or None to choose one automatically"
            )
        self._check()
        items = iterable if type(iterable) is range else list(iterable)
        size = chunksize or -(-len(items) // (self._processes * CHUNKS_PER_WORKER)) or 1
        return items, min(size, CHUNK_MAX)

    def _map(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: Count | None,
        star: bool,
        progress: Progress,
        returns: bool,
    ) -> list[Any]:
        items, chunk = self._list_chunks(iterable, chunksize)
        check_progress(progress)
        options = {"star": star, "stop_within": 0 if returns else chunk, "prompt": bool(progress)}
        supply = self._supply(func, items, chunk, not returns, **options)
        supply.receiver.least = AHEAD_MIN * self._processes
        supply.receiver.most = AHEAD_MAX * self._processes
        with open_progress(progress, len(items)) as advance:
            on_failure = "return" if returns else "finish"
            return run_map(self._submitter, supply, len(items), advance, on_failure)

    def _map_async(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: Count | None,
        star: bool,
        callbacks: tuple[Callback, Callback],
    ) -> AsyncResult:
        items, chunk = self._list_chunks(iterable, chunksize)
        supply = self._supply(func, items, chunk, star=star, stop_within=chunk)
        future = MapFuture(self._submitter, submit_all(self._submitter, supply))
        # As in `multiprocessing`, an empty map calls no callback.
        return self._track(AsyncResult(future, *(callbacks if items else (None, None))))

    def _imap(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: Count,
        ordered: bool,
        progress: Progress,
        returns: bool,
    ) -> ResultIterator:
        self._check()
        if (chunksize := parse_count("chunksize", chunksize)) < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize:n}")
        chunk = min(chunksize, CHUNK_MAX)
        supply = self._supply(func, iterable, chunk, prompt=True, ordered=ordered)
        supply.receiver.least = AHEAD_MIN * self._processes * chunk
        reporting = open_progress(progress, count_known(iterable))
        return self._track(ResultIterator(self._submitter, supply, chunk, reporting, returns))


def _is_pickling_error(error: Exception) -> bool:
    """As in `multiprocessing`, arguments that cannot be pickled fail their result."""
    kinds = TypeError, AttributeError, ValueError, NotImplementedError, PicklingError
    return isinstance(error, kinds) and not isinstance(error, DSMError)
