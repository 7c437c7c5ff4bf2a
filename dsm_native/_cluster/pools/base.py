"""The methods of `multiprocessing.Pool` that `Pool` and `HostsPool` have in common.

This class documents them and checks their arguments. A subclass runs the calls.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Generic, Self, TypeVar

from dsm_native._base.progress import check_progress
from dsm_native._base.workers.map_arguments import check_buffersize, check_chunksize
from dsm_native._cluster.pools.results import AsyncResult
from dsm_native._native.parsing import Count
from dsm_native._tasks.shipping.global_generators import refuse_bound_generators
from dsm_native._tasks.shipping.pickling import is_importable

Call = Callable[..., Any]
Kwds = Mapping[str, Any] | None
Callback = Callable[[Any], object] | None
Callbacks = tuple[Callback, Callback]  # for the result, and for the exception
Progress = Callable[[int], object] | bool | None
Items = list[Any] | range
Results = TypeVar("Results")  # the iterator of `imap`


class BasePool(Generic[Results]):
    """A pool whose workers are nodes."""

    _is_running = True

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
        self._check_running()
        return self._apply(func, args, kwds or {}, (callback, error_callback))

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
            chunksize: The items per chunk. By default, or with 0, the pool chooses it.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            return_exceptions: Whether an exception, a crash or a timeout takes its item's place in
                the results.

        Raises:
            ValueError: If the pool is closed or `chunksize` is negative.
        """
        items, size = self._list_items(func, iterable, chunksize, progress)
        return self._map(func, items, size, False, progress, return_exceptions)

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
            chunksize: The items per chunk. By default, or with 0, the pool chooses it.
            callback: Called with the list of results, in another thread.
            error_callback: Called with the exception, in another thread.

        Raises:
            ValueError: If the pool is closed.
        """
        return self._start_async(func, iterable, chunksize, False, (callback, error_callback))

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
            chunksize: The items per chunk. By default, or with 0, the pool chooses it.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            return_exceptions: Whether an exception, a crash or a timeout takes its item's place in
                the results.

        Raises:
            ValueError: If the pool is closed.
        """
        items, size = self._list_items(func, iterable, chunksize, progress)
        return self._map(func, items, size, True, progress, return_exceptions)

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
            chunksize: The items per chunk. By default, or with 0, the pool chooses it.
            callback: Called with the list of results, in another thread.
            error_callback: Called with the exception, in another thread.

        Raises:
            ValueError: If the pool is closed.
        """
        return self._start_async(func, iterable, chunksize, True, (callback, error_callback))

    def imap(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: Count = 1,
        *,
        buffersize: Count | None = None,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> Results:
        """Return an iterator over ``func(item)`` for each item, in order.

        Another thread reads the input, a bounded distance ahead of the results taken so far.

        Args:
            func: The function.
            iterable: The items. It may be infinite.
            chunksize: The number of items per chunk. Chunks are sent in bundles, so quick calls
                need no larger value.
            buffersize: The most chunks that are taken from the input and not yet read. The default
                suffices to keep the workers busy.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            return_exceptions: Whether an exception, a crash or a timeout takes its item's place in
                the results.

        Raises:
            ValueError: If the pool is closed, or `chunksize` or `buffersize` is less than 1.
        """
        sizes = self._check_stream(func, iterable, chunksize, buffersize, progress)
        return self._imap(func, iterable, *sizes, True, progress, return_exceptions)

    def imap_unordered(
        self,
        func: Call,
        iterable: Iterable[Any],
        chunksize: Count = 1,
        *,
        buffersize: Count | None = None,
        progress: Progress = None,
        return_exceptions: bool = False,
    ) -> Results:
        """Return an iterator like that of `imap`, with results in the order of completion.

        Args:
            func: The function.
            iterable: The items. It may be infinite.
            chunksize: The number of items per chunk. Chunks are sent in bundles, so quick calls
                need no larger value.
            buffersize: The most chunks that are taken from the input and not yet read. The default
                suffices to keep the workers busy.
            progress: True shows a bar on standard error. A function is called with 1 for each
                finished item.
            return_exceptions: Whether an exception, a crash or a timeout takes its item's place in
                the results.

        Raises:
            ValueError: If the pool is closed, or `chunksize` or `buffersize` is less than 1.
        """
        sizes = self._check_stream(func, iterable, chunksize, buffersize, progress)
        return self._imap(func, iterable, *sizes, False, progress, return_exceptions)

    def _list_items(
        self, func: Call, iterable: Iterable[Any], chunksize: Count | None, progress: Progress
    ) -> tuple[Items, int]:
        """Check a map's arguments. Return its items, and the size of a chunk or 0 for any."""
        self._check_running()
        size = check_chunksize(chunksize, 0)
        check_progress(progress)
        items = iterable if type(iterable) is range else list(iterable)
        refuse_bound_generators(func, [items], is_importable)
        return items, size

    def _start_async(
        self, func: Call, iterable: Any, chunksize: Count | None, star: bool, callbacks: Callbacks
    ) -> AsyncResult:
        items, size = self._list_items(func, iterable, chunksize, None)
        # As in `multiprocessing`, an empty map calls no callback.
        return self._map_async(func, items, size, star, callbacks if items else (None, None))

    def _check_stream(
        self, func: Call, iterable: Any, chunksize: Any, buffersize: Any, progress: Progress
    ) -> tuple[int, int]:
        """Check an iterator's arguments. Return the size of a chunk, and the bound or 0."""
        self._check_running()
        check_progress(progress)
        refuse_bound_generators(func, [iterable], is_importable)
        return check_chunksize(chunksize, is_of_imap=True), check_buffersize(buffersize)

    # ---- shutdown --------------------------------------------------------------------------------

    def _check_running(self) -> None:
        if not self._is_running:
            raise ValueError("Pool not running")

    def close(self) -> None:
        """Accept no more calls. Outstanding calls continue."""
        self._is_running = False

    def join(self) -> None:
        """Wait for all calls and their callbacks. The nodes keep running.

        Raises:
            ValueError: If neither `close` nor `terminate` was called.
        """
        if self._is_running:
            raise ValueError("Pool is still running")
        self._await_calls()

    def terminate(self) -> None:
        """Cancel the outstanding calls, and interrupt those that have started."""
        self._is_running = False
        self._cancel_calls()

    def __enter__(self) -> Self:
        self._check_running()
        return self

    def __exit__(self, *exception: object) -> None:
        self.terminate()

    # ---- what a subclass defines -----------------------------------------------------------------

    def _apply(self, func: Call, args: Any, kwds: Any, callbacks: Callbacks) -> AsyncResult:
        raise NotImplementedError

    def _map(
        self, func: Call, items: Items, size: int, star: bool, progress: Progress, returns: bool
    ) -> list[Any]:
        raise NotImplementedError

    def _map_async(
        self, func: Call, items: Items, size: int, star: bool, callbacks: Callbacks
    ) -> AsyncResult:
        raise NotImplementedError

    def _imap(
        self, func: Call, items: Any, size: int, bound: int,
        is_ordered: bool, progress: Progress, returns: bool,
    ) -> Results:  # fmt: skip
        raise NotImplementedError

    def _await_calls(self) -> None:
        raise NotImplementedError

    def _cancel_calls(self) -> None:
        raise NotImplementedError
