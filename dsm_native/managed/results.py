"""What a pool's calls return: results to wait for, as `multiprocessing.pool` has them.

A call is one task or several, each of which returns a list of results. `read_done` reads what is
still to come, so that results outlive the pool's nodes.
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
from dsm_native._native.parsing import deadline_of

AHEAD = 1024  # tasks of an iterator that are submitted before their results are taken

Parts = list["Future[Any]"]


@contextlib.contextmanager
def _over(end: float | None) -> Iterator[None]:
    """Leaves the block when its time is over. A TimeoutError that comes before is of a signal's
    handler: those of tasks are returned, not raised."""
    try:
        yield
    except TimeoutError:
        if end is None or time.monotonic() < end:
            raise


class AsyncResult:
    """The result of a call that goes on: `get`, `wait`, `ready`, `successful`."""

    def __init__(
        self,
        parts: Parts,
        join: Callable[[list[Any]], Any],
        callback: Callable[[Any], object] | None,
        error_callback: Callable[[BaseException], object] | None,
    ) -> None:
        self._parts, self._join = parts, join
        self._callbacks = callback, error_callback
        self._told = threading.Event()
        if not parts or self._callbacks == (None, None):
            self._told.set()
            return
        self._left = itertools.count(1 - len(parts))  # 0 for the last one
        for part in parts:
            part.add_done_callback(self._tell)

    def _tell(self, _: Future[Any]) -> None:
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
            self._told.set()

    def _value(self) -> Any:
        return self._join([part.result() for part in self._parts])

    def read_done(self) -> None:
        """Reads all results, whatever they are."""
        self.wait()

    def ready(self) -> bool:
        """Whether the call has ended, and its callbacks have."""
        return self._told.is_set() and all(part.done() for part in self._parts)

    def successful(self) -> bool:
        """Whether it raised nothing. ValueError if it is not ready."""
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        return all(not part.cancelled() and part.exception() is None for part in self._parts)

    def wait(self, timeout: float | None = None) -> None:
        """Returns when the call has ended, or after `timeout` seconds."""
        end = deadline_of(timeout)
        with _over(end):
            for part in self._parts:
                with contextlib.suppress(CancelledError):
                    part.exception(time_left(end))
            self._told.wait(time_left(end))

    def get(self, timeout: float | None = None) -> Any:
        """The result, or what the call has raised; multiprocessing.TimeoutError."""
        self.wait(timeout)
        if not self.ready():
            raise multiprocessing.TimeoutError
        return self._value()


class ResultIterator:
    """Results of `imap` and `imap_unordered`: an iterator whose `next` takes a time-out.

    A thread takes the arguments, which may wait for results or for the world outside. It stays a
    little ahead of the results that are taken, so there may be any number of them.
    """

    def __init__(
        self,
        submit: Callable[[list[Any]], Future[Any]],
        chunks: Iterator[list[Any]],
        ordered: bool,
    ) -> None:
        self._ordered = ordered
        self._changed = threading.Condition()
        self._submitting = threading.RLock()
        self._begun: set[Future[Any]] = set()  # and not taken
        self._due: deque[Future[Any]] = deque()  # of those, as they are to be taken
        self._ahead: float = AHEAD
        self._feeding = True
        self._ready: Iterator[Any] = iter(())
        self._failure: BaseException | None = None  # of the arguments
        threading.Thread(target=self._feed, args=(submit, chunks), daemon=True).start()

    def _feed(self, submit: Callable[[list[Any]], Future[Any]], chunks: Iterator[Any]) -> None:
        try:
            for chunk in chunks:
                with self._submitting:
                    if not self._feeding:
                        return
                    future = submit(chunk)
                    self._begun.add(future)
                    if self._ordered:
                        self._offer(future)
                    else:
                        future.add_done_callback(self._offer)
                if len(self._begun) >= self._ahead:
                    with self._changed:
                        self._changed.wait_for(self._has_room)
        except BaseException as error:
            self._end(error)
        else:
            self._end(None)

    def _has_room(self) -> bool:
        return len(self._begun) <= self._ahead / 2 or not self._feeding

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
        """No more arguments are submitted."""
        with self._submitting:
            self._end(ValueError("Pool not running"))

    def read_done(self) -> None:
        """Reads all results, whatever they are."""
        with self._changed:
            self._ahead = math.inf
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._feeding)
        for future in list(self._begun):
            with contextlib.suppress(CancelledError):
                future.exception()

    def next(self, timeout: float | None = None) -> Any:
        """The next result, or what its call has raised; multiprocessing.TimeoutError."""
        end = deadline_of(timeout)
        while True:
            for value in self._ready:
                return value
            future = self._next_done(end)
            with self._changed:
                if future not in self._begun:  # another thread was faster
                    continue
                self._begun.remove(future)
                self._due.popleft()
                if self._has_room():
                    self._changed.notify_all()
            self._ready = iter(future.result())

    def _next_done(self, end: float | None) -> Future[Any]:
        with self._changed:
            while not self._due:
                if not self._feeding and not self._begun:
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
