"""The threads in which an awaited call of a region runs if it must wait.

Each replica and each application in etcd has one `CallThreads`, which any number of loops may use.

    lane   The calls that wait for the same thing, such as a majority. They share `THREADS` threads,
           so a call lacks a thread only while it would have to wait anyway.
    line   The writes of one key, which run one at a time and in order. A write that has started
           stays in its line even if it is canceled, so no later write can overtake it.

A call enters its lane when it is the first of all its lines, so busy keys cannot starve the others.
It joins all its lines at once, so no two calls wait for each other.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from dsm_native._base.per_process import PerHandle
from dsm_native._native import steady_time as time
from dsm_native._native.waiting import busy_lines
from dsm_native.exceptions import DSMError, OutcomeUnknownError, UnreachableError

THREADS = 16
NO_PROGRESS = (TimeoutError, UnreachableError, OutcomeUnknownError)
Result = TypeVar("Result")


class _Lane:
    def __init__(self) -> None:
        self.queue: OrderedDict[_Call, None] = OrderedDict()
        self.active_count = 0
        self.progress_at = -math.inf  # when a call last ended without a timeout


class _Call:
    """A call whose `limit` counts from its creation if `is_strict`, or else from any progress."""

    lane: _Lane
    prepare: Callable[[float], object] | None = None
    timer: asyncio.TimerHandle | None = None
    is_active = False  # it occupies a thread of its lane
    was_queued = False
    is_required = False  # it cannot be dropped

    def __init__(self, function: Callable[[float], Any], limit: float, is_strict: bool) -> None:
        self.function, self.limit, self.is_strict = function, limit, is_strict
        self.future: Future[Any] = Future()
        self.context, self.since = copy_context(), time.monotonic()
        self.lines: list[Hashable] = []
        self.blocked_count = 0  # of the lines in which it is not the first

    def note_progress(self, lane: _Lane) -> None:
        if not self.is_strict:
            self.since = max(self.since, lane.progress_at)

    def count_seconds_left(self) -> float:
        self.note_progress(self.lane)
        for name in self.lines if self.blocked_count else ():
            self.note_progress(next(iter(busy_lines[name])).lane)
        return max(0.0, self.since + self.limit - time.monotonic())


class CallThreads:
    """Threads that start on demand.

    Args:
        subject: The object that the calls access, for error messages.
        timeout_s: The timeout of a call that has none.
        error: The exception for a call that could not start within its timeout.
    """

    def __init__(self, subject: str, timeout_s: float, error: type[DSMError]) -> None:
        self._subject, self._timeout_s, self._error = subject, timeout_s, error
        self._lock = threading.RLock()
        # Each has one thread. A larger one miscounts idle threads in Python 3.12, and adds more.
        self._idle: list[ThreadPoolExecutor] = []
        self._busy: dict[object, ThreadPoolExecutor] = {}
        self._lanes: WeakValueDictionary[Hashable, _Lane] = WeakValueDictionary()
        self._overdue_lane = _Lane()  # its calls have no time left, so they return at once
        self._ready: deque[_Call] = deque()  # active calls that no thread has taken yet
        self._active_count = self._worker_count = 0

    def close(self) -> None:
        """Let the threads exit after their calls."""
        # Unlike `shutdown`, this lets a later call raise its own ClosedError.
        self._busy, self._idle = {}, []

    def has_line(self, name: Hashable) -> bool:
        """Return whether a call of that line has yet to return."""
        return (self, name) in busy_lines

    async def run(
        self,
        function: Callable[[float], Result],
        timeout: float | None = None,
        line: Hashable = None,
    ) -> Result:
        """Return `function(seconds_left)`. See `submit`."""
        return await self.submit(function, timeout, [line])

    def submit(
        self,
        function: Callable[[float], Result],
        timeout: float | None = None,
        lines: Iterable[Hashable] = (),
        *,
        lane: Hashable = None,
        is_strict: bool = True,
        error: type[DSMError] | None = None,
        prepare: Callable[[float], object] | None = None,
    ) -> asyncio.Future[Result]:
        """Call `function(seconds_left)`. A cancellation or timeout drops it unless it has started.

        Args:
            function: The plain call.
            timeout: Seconds for the queue and the call together. The default timeout restarts
                whenever an earlier call makes progress, because a plain call has no queue.
            lines: The distinct names of its lines. None names no line.
            lane: The name of its lane. With None, a call in a busy line follows its predecessor.
            is_strict: If false, `timeout` restarts like the default one.
            error: Replaces the exception for a call that could not start.
            prepare: A wait that precedes `function`, during which the call can still be dropped.
        """
        call = self._create_call(function, timeout, is_strict)
        call.prepare = prepare
        self._enqueue(call, lines, lane)
        return self._watch(call, error or self._error)

    def finish(
        self, function: Callable[[float], Result], timeout: float | None, lane: Hashable
    ) -> asyncio.Future[Result]:
        """Call `function(seconds_left)`, which completes a write and so is never dropped."""
        call = self._create_call(function, timeout)
        call.is_required = call.future.set_running_or_notify_cancel()
        self._enqueue(call, (), lane)
        return self._watch(call, self._error)

    def start(self, function: Callable[[float], Result], line: Hashable = None) -> Future[Result]:
        """Start `function(seconds_left)`, which runs even if no time is left. It needs no loop."""
        call = self._create_call(function, self._timeout_s)
        self._enqueue(call, [line], None)
        return call.future

    def _create_call(
        self, function: Callable[[float], Any], timeout: float | None, is_strict: bool = True
    ) -> _Call:
        if timeout is None:
            return _Call(function, self._timeout_s, False)
        return _Call(function, timeout, is_strict)

    def _enqueue(self, call: _Call, lines: Iterable[Hashable], lane: Hashable) -> None:
        call.lines = [(self, line) for line in lines if line is not None]
        with self._lock:
            if not self._worker_count:
                self._start_worker()  # first, because it fails if no thread can start
            call.lane = self._lanes.setdefault(lane, _Lane())
            for name in call.lines:
                if calls := busy_lines.setdefault(name, OrderedDict()):
                    call.blocked_count += 1
                    if lane is None:
                        call.lane = next(reversed(calls)).lane
                calls[call] = None
            if not call.blocked_count:
                self._enter_lane(call)
            call.was_queued = not call.is_active

    def _watch(self, call: _Call, error: type[DSMError]) -> asyncio.Future[Any]:
        """Return the call's future in the running loop, which handles timeout and cancellation."""

        def clean_up(_: object) -> None:
            if call.timer is not None:
                call.timer.cancel()
            if call.future.cancelled():
                self._remove(call)

        result = asyncio.wrap_future(call.future)
        if call.was_queued or call.prepare is not None:
            result.add_done_callback(clean_up)
        if call.was_queued and call.limit != math.inf:
            call.timer = result.get_loop().call_later(call.limit, self._expire, call, error)
        return result

    def _expire(self, call: _Call, error: type[DSMError]) -> None:
        with self._lock:
            if call.is_active:
                return
            if left := call.count_seconds_left():
                call.timer = asyncio.get_running_loop().call_later(left, self._expire, call, error)
                return
            self._remove(call)
            if call.is_required:
                call.lane, call.is_strict = self._overdue_lane, True
                self._enter_lane(call)
            elif call.future.set_running_or_notify_cancel():
                message = (
                    f"cannot access {self._subject} within {call.limit:.3g} s: earlier awaited "
                    "calls are still waiting for it. Nothing was changed; retry, or await fewer "
                    "calls at once"
                )
                call.future.set_exception(error(message))

    def _remove(self, call: _Call) -> None:
        """Take a call out of its lane's queue and its lines. A repetition has no effect."""
        with self._lock:
            call.lane.queue.pop(call, None)
            names, call.lines = call.lines, []
            for name in names:
                calls = busy_lines[name]
                if len(calls) == 1:
                    del busy_lines[name]
                    continue
                was_first = next(iter(calls)) is call
                del calls[call]
                if was_first:
                    successor = next(iter(calls))
                    successor.note_progress(call.lane)
                    successor.blocked_count -= 1
                    if not successor.blocked_count:
                        self._enter_lane(successor)

    def _enter_lane(self, call: _Call) -> None:
        call.lane.queue[call] = None
        self._advance_lane(call.lane)

    def _advance_lane(self, lane: _Lane) -> None:
        while lane.queue and lane.active_count < THREADS:
            call, _ = lane.queue.popitem(last=False)
            call.is_active = True
            lane.active_count += 1
            self._active_count += 1
            self._ready.append(call)
            if self._worker_count < self._active_count:
                with suppress(RuntimeError):  # a thread that exists takes the call later
                    self._start_worker()

    def _start_worker(self) -> None:
        try:
            thread = self._idle.pop()
        except IndexError:
            thread = ThreadPoolExecutor(1, "dsm awaited calls")
        # A traceback may retain the worker's arguments, which must not keep its thread alive.
        thread.submit(self._run_calls, token := object())
        self._busy[token] = thread
        self._worker_count += 1

    def _run_calls(self, token: object) -> None:
        while True:
            with self._lock:
                if not self._ready:
                    self._worker_count -= 1
                    with suppress(KeyError):  # `close` has dropped it
                        self._idle.append(self._busy.pop(token))
                    return
                call = self._ready.popleft()
                left = call.count_seconds_left() if call.was_queued else call.limit
            self._run_call(call, left)

    def _run_call(self, call: _Call, left: float) -> None:
        future, result, failure = call.future, None, None
        try:
            try:
                if call.prepare is not None and not future.cancelled():
                    call.context.run(call.prepare, left)
            finally:
                is_wanted = call.is_required or future.set_running_or_notify_cancel()
            if is_wanted:
                result = call.context.run(call.function, left)
        except BaseException as error:
            failure = error
        with self._lock:
            if is_wanted and not isinstance(failure, NO_PROGRESS):
                call.lane.progress_at = time.monotonic()
            call.lane.active_count -= 1
            self._active_count -= 1
            self._remove(call)
            self._advance_lane(call.lane)
        if is_wanted:  # last, so that the caller's next write finds no line
            if failure is None:
                future.set_result(result)
            else:
                future.set_exception(failure)


replica_threads = PerHandle(
    lambda handle, index, name, error: CallThreads(f"region {name!r}", handle.lock_timeout, error),
    close=CallThreads.close,
)
