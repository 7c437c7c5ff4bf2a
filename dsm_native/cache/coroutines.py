"""Running a backing store's coroutines, and blocking calls on behalf of coroutines.

A backing store's coroutine runs in the event loop of the caller that awaits it, so that it finds
that loop's connections. Blocking calls and the write-back thread use one loop that the process
keeps for good, because connections are bound to their loop.
"""

from __future__ import annotations

import asyncio
import contextvars
import sys
import threading
from collections.abc import Awaitable, Callable, Hashable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any
from weakref import WeakValueDictionary

from dsm_native._base.per_process import PerProcess
from dsm_native._base.threads import start_in_new_context
from dsm_native.exceptions import LockTimeoutError, UsageError

THREADS = 32  # separate from the loop's executor, which the backing store may need
# The pauses between checks for a closed loop. A free-threaded Python whose GIL was turned back on
# holds it while a wait spins, so many threads that check often would starve the loop.
PAUSE_MIN_S, PAUSE_MAX_S = (0.25, 4.0) if "t" in sys.abiflags else (0.05, 0.05)

_awaiting: contextvars.ContextVar[asyncio.AbstractEventLoop] = contextvars.ContextVar("awaiting")
_pool = PerProcess(lambda: ThreadPoolExecutor(THREADS))
# A loop's unfinished puts of one key, or its deletes. Each of them keeps its set alive.
_writes: WeakValueDictionary[Hashable, set[Future[int]]] = WeakValueDictionary()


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
    loop = asyncio.get_running_loop()
    earlier = [*_writes.get((loop, line, not deletes), ())]

    def follow() -> int:  # the threads take calls in order, so each earlier one has a thread
        if earlier and wait(earlier, min(limit, threading.TIMEOUT_MAX)).not_done:
            raise LockTimeoutError(
                f"cannot write to a cache within {limit:g} s: an earlier awaited write of the key "
                "is still waiting for the backing store. Nothing was changed; retry the call"
            )
        return call()

    write: Future[int] = _submit(follow)
    (writes := _writes.setdefault((loop, line, deletes), set())).add(write)
    write.add_done_callback(writes.discard)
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
