"""Running a backing store's coroutines, and blocking calls on behalf of coroutines.

A backing store's coroutine runs in the event loop of the caller that awaits it, so that it finds
that loop's connections. Blocking calls and the write-back thread use one loop that the process
keeps for good, because connections are bound to their loop.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import sys
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any
from weakref import WeakValueDictionary

from dsm_native._base.per_process import PerProcess
from dsm_native._base.threads import start_in_new_context
from dsm_native._native import steady_time as time
from dsm_native.exceptions import LockTimeoutError, UsageError

THREADS = 32  # separate from the loop's executor, which the backing store may need
# The pauses between checks for a closed loop. A free-threaded Python whose GIL was turned back on
# holds it while a wait spins, so many threads that check often would starve the loop.
PAUSE_MIN_S, PAUSE_MAX_S = (0.25, 4.0) if "t" in sys.abiflags else (0.05, 0.05)

_awaiting: contextvars.ContextVar[asyncio.AbstractEventLoop] = contextvars.ContextVar("awaiting")
_pool = PerProcess(lambda: ThreadPoolExecutor(THREADS))
_tickets = itertools.count()


class _Writes:
    """A loop's unfinished puts of one key, or its deletes. Each of them keeps this object alive."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._tickets: OrderedDict[Future[int], int] = OrderedDict()

    def add(self, write: Future[int], ticket: int) -> None:
        with self._lock:
            self._tickets[write] = ticket
        write.add_done_callback(self.discard)

    def discard(self, write: Future[int]) -> None:
        with self._lock:
            self._tickets.pop(write, None)

    def find_newest(self) -> Future[int] | None:
        with self._lock:
            return next(reversed(self._tickets), None)

    def find_earlier(self, ticket: int) -> Future[int] | None:
        with self._lock:
            write, oldest = next(iter(self._tickets.items()), (None, ticket))
        return write if oldest < ticket else None


_writes: WeakValueDictionary[Hashable, _Writes] = WeakValueDictionary()


def _submit(call: Callable[[], Any]) -> Future[Any]:
    context = contextvars.copy_context()
    context.run(_awaiting.set, asyncio.get_running_loop())
    return _pool.get().submit(context.run, call)


async def beside(call: Callable[[], Any]) -> Any:
    """Make a call in another thread. Once it has started, cancelling does not stop it."""
    return await asyncio.wrap_future(_submit(call))


async def write_beside(call: Callable[[], int], line: Hashable, deletes: bool, limit: float) -> int:
    """Delete a key after its earlier puts, even canceled ones, or put it after its earlier deletes.

    Raises:
        LockTimeoutError: If those writes take more than `limit` seconds. The time in the queue of
            the threads does not count.
    """
    loop, ticket = asyncio.get_running_loop(), next(_tickets)
    others = _writes.get((loop, line, not deletes))
    newest = others and others.find_newest()  # it usually finishes last, so one wait is enough

    def follow() -> int:  # the threads take calls in order, so each earlier one has a thread
        deadline, earlier = time.monotonic() + min(limit, threading.TIMEOUT_MAX), newest
        while others and earlier:
            if wait([earlier], deadline - time.monotonic()).not_done:
                raise LockTimeoutError(
                    f"cannot write to a cache within {limit:g} s: an earlier awaited write of the "
                    "key still waits for the backing store. Nothing was changed; retry the call"
                )
            others.discard(earlier)
            earlier = others.find_earlier(ticket)
        return call()

    write: Future[int] = _submit(follow)
    _writes.setdefault((loop, line, deletes), _Writes()).add(write, ticket)
    return await asyncio.wrap_future(write)


def result_of(awaitable: Awaitable[Any]) -> Any:
    """Block until the awaitable is done, and return its result."""

    async def awaited() -> Any:
        return await awaitable

    loop = _awaiting.get(None) or own_loop()
    if loop is asyncio._get_running_loop():
        raise UsageError(
            "cannot make a blocking cache call inside a backing store's coroutine; "
            "await get_async() and put_async()"
        )
    future = asyncio.run_coroutine_threadsafe(awaited(), loop)
    done = threading.Event()
    future.add_done_callback(lambda _: done.set())
    pause = PAUSE_MIN_S
    try:
        while not done.wait(pause):
            pause = min(2 * pause, PAUSE_MAX_S)
            if loop.is_closed():
                raise UsageError(
                    "the event loop was closed before the backing store answered; retry the call"
                )
        return future.result()
    finally:
        future.cancel()  # if this thread was interrupted


def _start_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="dsm-storage", daemon=True)
    start_in_new_context(thread.start)
    return loop


_loop = PerProcess(_start_loop)
_starting = PerProcess(threading.RLock)


def own_loop() -> asyncio.AbstractEventLoop:
    """Return this process's own event loop, and start it if needed."""
    with _starting.get():
        return _loop.get()
