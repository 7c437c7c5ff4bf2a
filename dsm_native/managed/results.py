"""The result objects of a pool's calls, as in `multiprocessing.pool`.

A call consists of one or more tasks. `read_done` waits for all outstanding results, so that they
stay available after the pool's nodes have exited.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import multiprocessing
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future
from typing import Any

from dsm_native._base.deadline import SLICE_S, time_left
from dsm_native._native.parsing import Duration, deadline_of
from dsm_native.tasks.read_ahead import ReadAhead

POLL_S = 0.01
AHEAD = 1024  # tasks of an iterator that are submitted before their results are taken

Parts = list["Future[Any]"]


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


class UnsentTask(Future[Any]):
    """The failed future of a task that could not be submitted. `ReadAhead` counts it as empty."""

    _argument_bytes = 0

    def __init__(self, error: BaseException) -> None:
        super().__init__()
        self.set_exception(error)

    def _result_bytes(self) -> int:
        return 0


class AsyncResult:
    """The pending result of a call on a `Pool`."""

    def __init__(
        self,
        parts: Parts,
        join: Callable[[list[Any]], Any],
        callback: Callable[[Any], object] | None,
        error_callback: Callable[[BaseException], object] | None,
    ) -> None:
        self._parts, self._join = parts, join
        self._callbacks = callback, error_callback
        self._callbacks_done = threading.Event()
        if not parts or self._callbacks == (None, None):
            self._callbacks_done.set()
            return
        self._left = itertools.count(1 - len(parts))  # 0 for the last one
        for part in parts:
            part.add_done_callback(self._run_callbacks)

    def _run_callbacks(self, _: Future[Any]) -> None:
        if next(self._left):
            return
        callback, error_callback = self._callbacks
        try:
            try:
                value = self._value()
            except BaseException as error:
                if error_callback is not None:
                    error_callback(error)
            else:
                if callback is not None:
                    callback(value)
        finally:
            self._callbacks_done.set()

    def _value(self) -> Any:
        return self._join([part.result() for part in self._parts])

    def read_done(self) -> None:
        """Wait until all results have arrived, without raising their exceptions."""
        self.wait()

    def ready(self) -> bool:
        """Return whether the call and its callbacks have finished."""
        return self._callbacks_done.is_set() and all(part.done() for part in self._parts)

    def successful(self) -> bool:
        """Return whether the call raised no exception.

        Raises:
            ValueError: If the result is not ready.
        """
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        return all(not part.cancelled() and part.exception() is None for part in self._parts)

    def wait(self, timeout: Duration | None = None) -> None:
        """Wait until the call has finished, or for at most `timeout` seconds."""
        end = deadline_of(timeout)
        with _over(end):
            for part in self._parts:
                with contextlib.suppress(CancelledError):
                    part.exception(time_left(end))
            self._callbacks_done.wait(time_left(end))

    def get(self, timeout: Duration | None = None) -> Any:
        """Return the call's result or raise its exception.

        Raises:
            multiprocessing.TimeoutError: If it is not ready within `timeout` seconds.
        """
        self.wait(timeout)
        if not self.ready():
            raise multiprocessing.TimeoutError
        return self._value()


class ResultIterator:
    """The iterator of `imap` and `imap_unordered`. Its `next` method accepts a timeout.

    A thread reads the input, which may block or depend on earlier results. That thread stays a
    bounded distance ahead of the results that were taken, so the input may be infinite.
    """

    def __init__(
        self,
        submit: Callable[[list[Any]], Future[Any]],
        chunks: Iterator[list[Any]],
        ordered: bool,
        workers: int,
    ) -> None:
        self._bytes = ReadAhead(2 * workers)
        self._unmeasured = 2 * workers  # tasks to submit before the size of a result is known
        self._ordered = ordered
        self._changed = threading.Condition()
        self._submitting = threading.RLock()
        self._submitted: set[Future[Any]] = set()  # submitted tasks whose results were not taken
        self._due: deque[Future[Any]] = deque()  # those tasks, in the order of delivery
        self._ahead: float = AHEAD
        self._feeding = True
        self._ready: Iterator[Any] = iter(())
        self._failure: BaseException | None = None  # raised by the input iterable
        threading.Thread(target=self._feed, args=(submit, chunks), daemon=True).start()

    def _feed(self, submit: Callable[[list[Any]], Future[Any]], chunks: Iterator[Any]) -> None:
        try:
            for chunk in chunks:
                with self._submitting:
                    if not self._feeding:
                        return
                    future = submit(chunk)
                    with self._changed:
                        self._submitted.add(future)
                        self._bytes.add(future)
                    if self._ordered:
                        self._offer(future)
                    else:
                        future.add_done_callback(self._offer)
                with self._changed:
                    self._wait_for_capacity()
        except BaseException as error:
            self._end(error)
        else:
            self._end(None)

    def _wait_for_capacity(self) -> None:
        if len(self._submitted) >= self._ahead:
            self._changed.wait_for(self._has_capacity)
        while self._feeding:
            unread = 0 if self._ahead == math.inf else len(self._submitted)
            if self._bytes.is_full(unread):
                self._changed.wait(POLL_S)  # a task that finishes in order notifies no thread
            elif self._bytes.result_bytes is None and unread >= self._unmeasured:
                if not self._changed.wait(SLICE_S):
                    self._unmeasured += 1  # the first tasks may be waiting for later ones
            else:
                break

    def _has_capacity(self) -> bool:
        return len(self._submitted) <= self._ahead / 2 or not self._feeding

    def _offer(self, future: Future[Any]) -> None:
        with self._changed:
            self._due.append(future)
            self._changed.notify_all()

    def _end(self, failure: BaseException | None) -> None:
        with self._changed:
            if self._feeding:
                self._feeding, self._failure = False, failure
            self._changed.notify_all()

    def stop(self) -> None:
        """Submit no more items."""
        with self._submitting:
            self._end(ValueError("Pool not running"))

    def read_done(self) -> None:
        """Submit the remaining items and wait for all results, without raising exceptions."""
        with self._changed:
            self._ahead = math.inf
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._feeding)
        for future in list(self._submitted):
            with contextlib.suppress(CancelledError):
                future.exception()

    def next(self, timeout: Duration | None = None) -> Any:
        """Return the next result or raise its exception.

        Raises:
            multiprocessing.TimeoutError: If there is none within `timeout` seconds.
        """
        end = deadline_of(timeout)
        while True:
            for value in self._ready:
                return value
            future = self._next_done(end)
            with self._changed:
                if future not in self._submitted:  # another thread was faster
                    continue
                self._submitted.remove(future)
                self._due.popleft()
                self._bytes.settle(future)
                if self._has_capacity():
                    self._changed.notify_all()
            self._ready = iter(future.result())

    def _next_done(self, end: float | None) -> Future[Any]:
        with self._changed:
            while not self._due:
                if not self._feeding and not self._submitted:
                    failure, self._failure = self._failure, None
                    raise failure or StopIteration
                if end is not None and time.monotonic() >= end:
                    raise multiprocessing.TimeoutError
                self._changed.wait(SLICE_S)
            future = self._due[0]
        with _over(end):
            with contextlib.suppress(CancelledError):
                future.exception(time_left(end))
            return future
        raise multiprocessing.TimeoutError

    def __next__(self) -> Any:
        return self.next()

    def __iter__(self) -> ResultIterator:
        return self
