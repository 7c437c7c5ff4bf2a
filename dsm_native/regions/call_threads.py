"""The threads in which an awaited call of a region runs if it must wait.

Each replica and each application in etcd has its own threads. A partition therefore delays neither
the calls of other replicas nor the loop's executor, which resolves host names.

The writes of one key form a line, whose calls run one at a time and in order. A line is in
`busy_lines` until its last call has returned, even if that call was canceled, so no later write can
overtake it. The lines take turns after each call, so busy keys cannot starve the others.
Any number of event loops may use one `CallThreads`.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from collections.abc import Callable, Hashable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

from dsm_native._base.per_process import PerHandle
from dsm_native._native import steady_time as time
from dsm_native._native.waiting import busy_lines
from dsm_native.exceptions import DSMError

THREADS = 16
Result = TypeVar("Result")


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
        self._pool: ThreadPoolExecutor | None = None
        self._ready: deque[tuple[Hashable, deque[Any]]] = deque()  # lines that need a thread
        self._line_count = self._worker_count = 0

    def close(self) -> None:
        """Let the threads exit after their calls."""
        self._pool = None  # unlike `shutdown`, this lets a later call raise its own ClosedError

    def has_line(self, name: Hashable) -> bool:
        """Return whether a call of that line has yet to return."""
        return (self, name) in busy_lines

    async def run(
        self, call: Callable[[float], Result], timeout: float | None = None, line: Hashable = None
    ) -> Result:
        """Return `call(seconds_left)`. A cancellation or timeout drops it unless it has started."""
        limit = self._timeout_s if timeout is None else timeout
        future, is_queued = self._submit(call, limit, line)
        if not is_queued or limit == math.inf:
            return await asyncio.wrap_future(future)
        timer = asyncio.get_running_loop().call_later(limit, self._expire, future, limit)
        try:
            return await asyncio.wrap_future(future)
        finally:
            timer.cancel()

    async def finish(self, call: Callable[[float], Result], timeout: float | None) -> Result:
        """Return `call(seconds_left)`, which completes a write and so is never dropped."""
        return await asyncio.shield(asyncio.wrap_future(self.start(call, timeout)))

    def start(
        self, call: Callable[[float], Result], timeout: float | None = None, line: Hashable = None
    ) -> Future[Result]:
        """Start `call(seconds_left)`, which runs even if no time is left."""
        return self._submit(call, self._timeout_s if timeout is None else timeout, line)[0]

    def _submit(
        self, call: Callable[[float], Result], limit: float, line: Hashable
    ) -> tuple[Future[Result], bool]:
        """Return the call's future, and whether the call must wait for earlier ones."""
        deadline = time.monotonic() + limit
        name = None if line is None else (self, line)
        future: Future[Result] = Future()

        def start() -> Result:
            return call(max(0.0, deadline - time.monotonic()) if is_queued else limit)

        with self._lock:
            is_queued = name in busy_lines or self._line_count >= THREADS
            calls = busy_lines[name] if name in busy_lines else self._open_line(name)
            calls.append((future, partial(copy_context().run, start)))
        return future, is_queued

    def _open_line(self, name: Hashable) -> deque[Any]:
        if self._worker_count < THREADS:
            pool = self._pool = self._pool or ThreadPoolExecutor(THREADS, "dsm awaited calls")
            pool.submit(self._run_lines)  # first, because it fails if no thread can start
            self._worker_count += 1
        calls: deque[Any] = deque()
        self._ready.append((name, calls))
        self._line_count += 1
        if name is not None:
            busy_lines[name] = calls
        return calls

    def _claim(self, future: Future[Any]) -> bool:
        """Return True to the one caller that may resolve the future."""
        with self._lock:
            return not (future.running() or future.done()) and future.set_running_or_notify_cancel()

    def _expire(self, future: Future[Any], limit: float) -> None:
        if self._claim(future):
            message = (
                f"cannot access {self._subject} within {limit:.3g} s: earlier awaited calls are "
                "still waiting for it. Nothing was changed; retry, or await fewer calls at once"
            )
            future.set_exception(self._error(message))

    def _run_lines(self) -> None:
        while True:
            with self._lock:
                if not self._ready:
                    self._worker_count -= 1
                    return
                name, calls = self._ready.popleft()
                future, call = calls.popleft()
            resolve = None
            if self._claim(future):
                try:
                    resolve = partial(future.set_result, call())
                except BaseException as error:
                    resolve = partial(future.set_exception, error)
            with self._lock:
                if calls:
                    self._ready.append((name, calls))
                else:
                    busy_lines.pop(name, None)
                    self._line_count -= 1
            if resolve is not None:
                resolve()  # last, so that the caller's next write finds no line


replica_threads = PerHandle(
    lambda handle, index, name, error: CallThreads(f"region {name!r}", handle.lock_timeout, error),
    close=CallThreads.close,
)
