"""The result objects of a pool's calls, as in `multiprocessing.pool`.

`read_done` waits for all outstanding results, so that they stay available after the pool's nodes
have exited.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import operator
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import Any

from dsm_native._base.deadline import SLICE_S, time_left
from dsm_native._base.notes import note_input_thread, wrap_stop_iteration
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Duration, deadline_of
from dsm_native._native.tasks.worker_channel import ALL, MISSING, Outcome, Supply
from dsm_native._tasks.scheduling.maps import _result_or_exception
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native.exceptions import ClosedError, DSMError

POLL_S = 0.01
AHEAD = 1024  # chunks of an iterator that are submitted before their results are taken
_NO_CALLBACKS = threading.Event()
_NO_CALLBACKS.set()


@contextlib.contextmanager
def _over(end: float | None) -> Iterator[None]:
    """Leave the block when its timeout expires.

    An earlier TimeoutError comes from a signal handler and propagates. The errors of tasks are
    returned, not raised.
    """
    try:
        yield
    except TimeoutError:
        if end is None or time.monotonic() < end:
            raise


def count_known(items: Iterable[Any]) -> int:
    """Return the number of items for a progress bar, or 0 if it is unknown."""
    with contextlib.suppress(OverflowError):  # a huge range
        return operator.length_hint(items)
    return 0


class AsyncResult:
    """The pending result of a call on a `Pool`."""

    def __init__(
        self,
        future: Future[Any],
        callback: Callable[[Any], object] | None,
        error_callback: Callable[[BaseException], object] | None,
    ) -> None:
        self._future = future
        self._callbacks = callback, error_callback
        self._callbacks_done = _NO_CALLBACKS
        if self._callbacks != (None, None):
            self._callbacks_done = threading.Event()
            future.add_done_callback(self._run_callbacks)

    def _run_callbacks(self, _: object) -> None:
        callback, error_callback = self._callbacks
        try:
            try:
                value = self._future.result()
            except BaseException as error:
                if error_callback is not None:
                    error_callback(error)
            else:
                if callback is not None:
                    callback(value)
        finally:
            self._callbacks_done.set()

    def read_done(self) -> None:
        """Wait until all results have arrived, without raising their exceptions."""
        self.wait()

    def ready(self) -> bool:
        """Return whether the call and its callbacks have finished."""
        return self._callbacks_done.is_set() and self._future.done()

    def successful(self) -> bool:
        """Return whether the call raised no exception.

        Raises:
            ValueError: If the result is not ready.
        """
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        return not self._future.cancelled() and self._future.exception() is None

    def wait(self, timeout: Duration | None = None) -> None:
        """Wait until the call has finished, or for at most `timeout` seconds."""
        end = deadline_of(timeout)
        with _over(end):
            with contextlib.suppress(CancelledError):
                self._future.exception(time_left(end))
            if not self._callbacks_done.is_set():
                self._callbacks_done.wait(time_left(end))

    def get(self, timeout: Duration | None = None) -> Any:
        """Return the call's result or raise its exception.

        Raises:
            multiprocessing.TimeoutError: If it is not ready within `timeout` seconds.
        """
        if timeout is None and self._callbacks_done.is_set():
            return self._future.result()
        self.wait(timeout)
        if not self.ready():
            raise multiprocessing.TimeoutError
        return self._future.result()


class ResultIterator:
    """The iterator of `imap` and `imap_unordered`. Its `next` method accepts a timeout.

    A thread reads the input, which may block or depend on earlier results. That thread stays a
    bounded distance ahead of the results that were taken, so the input may be infinite.
    """

    def __init__(
        self,
        submitter: Submitter,
        supply: Supply,
        chunk: int,
        bound: int,
        progress: contextlib.AbstractContextManager[Callable[[int], None] | None],
        returns_exceptions: bool,
    ) -> None:
        self._progress, self._reported = contextlib.ExitStack(), 0
        self._advance = self._progress.enter_context(progress)
        self._read = partial(
            _result_or_exception if returns_exceptions else Submitter.result_of, submitter
        )
        self._submitter, self._map, self._chunk = submitter, supply.receiver, chunk
        self._ahead = (bound or AHEAD) * chunk
        self._refill = self._ahead // 2 if not bound else self._ahead - chunk  # unread results
        self._map.unread_max = min(self._map.least, self._ahead)  # until a result's size is known
        self._pop = submitter.pop_after_records(self._map)
        self._changed = threading.Condition()
        self._feeding = True
        self._resume_at = ALL  # the number of results taken that wakes the reading thread
        self._failure: BaseException | None = None  # raised by the input iterable
        threading.Thread(target=self._feed, args=(supply,), daemon=True).start()

    def _feed(self, supply: Supply) -> None:
        try:
            while supply.more and self._feeding:
                self._submitter.scheduler.submit(supply, self._submitter.lane)
                with self._changed:
                    self._changed.notify_all()
                    if supply.more:
                        self._wait_for_capacity()
        except BaseException as error:
            self._end(error if isinstance(error, DSMError) else note_input_thread(error))
            self._submitter.scheduler.poll()  # sends the items that preceded the error
        else:
            self._end(None)

    def _wait_for_capacity(self) -> None:
        results = self._map
        while self._feeding:
            is_measured = results.result_bytes >= 0 or self._ahead == ALL
            if is_measured:
                results.unread_max = self._ahead
            has_space = results.created - results.taken + self._chunk <= self._ahead
            if has_space and results.needs_items():
                break
            if not has_space:
                self._resume_at = results.created - self._refill
                if results.taken < self._resume_at:
                    self._changed.wait()
            else:
                self._resume_at = results.taken + 1
                # An item that finishes notifies no thread.
                if not self._changed.wait(POLL_S if is_measured else SLICE_S) and not is_measured:
                    # The first items may wait for later ones.
                    results.unread_max = min(results.unread_max + self._chunk, self._ahead)
        self._resume_at = ALL

    def _end(self, failure: BaseException | None) -> None:
        with self._changed:
            if self._feeding:
                self._feeding, self._failure = False, failure
            self._changed.notify_all()

    def stop(self) -> None:
        """Submit no more items."""
        self._map.stop(ValueError("Pool not running"))
        self._end(ValueError("Pool not running"))

    def read_done(self) -> None:
        """Submit the remaining items and wait for all results, without raising exceptions."""
        with self._changed:
            self._ahead = ALL
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._feeding)
        with contextlib.suppress(ClosedError):  # closing the cluster ended all items
            self._submitter.scheduler.wait_until(lambda: not self._map.missing, None)

    def next(self, timeout: Duration | None = None) -> Any:
        """Return the next result or raise its exception.

        Raises:
            multiprocessing.TimeoutError: If there is none within `timeout` seconds.
        """
        end = None if timeout is None else deadline_of(timeout)
        results = self._map
        while (entry := self._pop()) is MISSING:
            self._await_next(end)
        if self._advance is not None:
            self._report(self._advance)
        if results.taken >= self._resume_at:
            with self._changed:
                self._resume_at = ALL
                self._changed.notify_all()
        try:
            return self._read(entry) if type(entry) is Outcome else entry
        except StopIteration as error:
            raise wrap_stop_iteration(error) from error

    def _count_unreported(self) -> int:
        return self._map.created - self._map.missing - self._reported

    def _report(self, advance: Callable[[int], None]) -> None:
        with self._changed:
            count = max(0, self._count_unreported())
            self._reported += count
        advance(count)

    def _await_next(self, end: float | None) -> None:
        results, advance = self._map, self._advance
        with self._changed:
            while results.taken == results.created:
                if not self._feeding:
                    failure, self._failure = self._failure, None
                    self._progress.close()
                    raise failure or StopIteration
                if end is not None and time.monotonic() >= end:
                    raise multiprocessing.TimeoutError
                self._changed.wait(SLICE_S)

        def is_due() -> bool:
            has_news = advance is not None and self._count_unreported() > 0
            return results.has_next() or not results.missing or has_news

        if not self._submitter.scheduler.wait_until(is_due, time_left(end)):
            raise multiprocessing.TimeoutError
        if advance is not None:
            self._report(advance)

    __next__ = next  # noqa: A003 - the method, without a second call for each item

    def __iter__(self) -> ResultIterator:
        return self
