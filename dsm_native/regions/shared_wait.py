"""Waits in an event loop for a change in shared memory, without a thread per waiter.

A small pool of threads sleeps on behalf of all loops, one time slice at a time, so that it can
serve any number of waits in turn. Tasks that wait for the same change share one sleep. They are
woken only when the change happens.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any

from dsm_native._base.deadline import SLICE_S
from dsm_native._native.waiting import wait_version

THREADS_MAX = 16  # with more concurrent waits, the sleeps take turns


class _Change:
    """An awaited change, with its number of waiters."""

    def __init__(self, wait: Callable[..., int | None], arguments: tuple[Any, ...]) -> None:
        self.wait = wait
        self.arguments = arguments
        self.future: Future[int] = Future()
        self.future.set_running_or_notify_cancel()  # one waiter cannot cancel it for all
        self.waiting = 0


_lock = threading.Lock()
_pool: Executor | None = None
_changes: dict[Any, _Change] = {}


def _after_fork() -> None:
    """Reset the state in a forked child, which has none of the parent's threads."""
    global _lock, _pool
    _lock, _pool = threading.Lock(), None
    _changes.clear()


os.register_at_fork(after_in_child=_after_fork)


def sleep(call: Callable[..., Any], *arguments: Any) -> Future[Any]:
    """Run a call in the pool. It must not block for longer than one slice."""
    global _pool
    with _lock:
        if _pool is None:
            # This import registers fork hooks. A background thread may import this module while a
            # fork waits for it, and that fork would run only the second half of the hooks.
            from concurrent.futures import ThreadPoolExecutor

            _pool = ThreadPoolExecutor(THREADS_MAX, "dsm-waiting")
        return _pool.submit(call, *arguments)


def _sleep_one_slice(name: Any, change: _Change) -> None:
    version = error = None
    try:
        version = change.wait(*change.arguments, SLICE_S)
    except BaseException as raised:
        error = raised
    with _lock:
        continues = version is None and error is None and change.waiting > 0
        if not continues:
            del _changes[name]
    if continues:
        _schedule(name, change)
    elif error is not None:
        change.future.set_exception(error)
    elif version is not None:
        change.future.set_result(version)


def _schedule(name: Any, change: _Change) -> None:
    try:
        sleep(_sleep_one_slice, name, change)
    except BaseException as error:  # no thread can be started, or the interpreter is exiting
        with _lock:
            _changes.pop(name, None)
        change.future.set_exception(error)


async def wait_version_async(
    region: Any, key: Any, newer_than: int, seconds: float = math.inf
) -> int | None:
    """Wait like `wait_version`, without blocking the event loop."""
    name = region._handle, region._index, repr(key), newer_than
    return await wait_async(name, wait_version, (region, key, newer_than), seconds)


async def wait_async(
    name: Any, wait: Callable[..., int | None], arguments: tuple[Any, ...], seconds: float
) -> int | None:
    """Await a result of `wait(*arguments, seconds)` other than None. Equal names share a sleep."""
    import asyncio  # imported on demand

    version = wait(*arguments, 0.0)
    if version is not None or seconds <= 0:
        return version
    with _lock:
        change = _changes.get(name)
        known = change is not None
        if change is None:
            change = _changes[name] = _Change(wait, arguments)
        change.waiting += 1
    try:
        if not known:
            _schedule(name, change)
        shielded = asyncio.shield(asyncio.wrap_future(change.future))
        # Avoid `wait_for`, which in Python 3.11 drops a cancellation that coincides with the
        # change.
        async with asyncio.timeout(None if seconds == math.inf else seconds):
            return await shielded
    except TimeoutError:
        return wait(*arguments, 0.0)
    finally:
        with _lock:
            change.waiting -= 1
