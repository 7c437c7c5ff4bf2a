"""Waiting in an event loop for a change in shared memory, without a thread per waiter.

A few threads of the process sleep for the loops, a slice at a time, so that any number of changes
can be waited for in turn. Who waits for the same change of a key shares its sleeps, and is woken
when it has come, not after each slice.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any

from dsm_native._native.waiting import wait_version

SLICE_S = 0.05
THREADS_MAX = 16  # beyond so many changes awaited at once, their sleeps take turns


class _Change:
    """Of one key beyond a version, and how many wait for it."""

    def __init__(self, region: Any, key: Any, newer_than: int) -> None:
        self.asked = region, key, newer_than
        self.told: Future[int] = Future()
        self.told.set_running_or_notify_cancel()  # who leaves does not end it for the others
        self.waiting = 0


_guard = threading.Lock()
_pool: Executor | None = None
_changes: dict[Any, _Change] = {}


def _forget() -> None:
    """In a forked child the threads are the parent's."""
    global _guard, _pool
    _guard, _pool = threading.Lock(), None
    _changes.clear()


os.register_at_fork(after_in_child=_forget)


def sleep(call: Callable[..., Any], *arguments: Any) -> Future[Any]:
    """Has one of the threads make a call that sleeps for a slice at most."""
    global _pool
    with _guard:
        if _pool is None:
            # This import registers fork hooks. A background thread may import this module while a
            # fork waits for it, and that fork would run only the second half of the hooks.
            from concurrent.futures import ThreadPoolExecutor

            _pool = ThreadPoolExecutor(THREADS_MAX, "dsm-waiting")
        return _pool.submit(call, *arguments)


def _look(name: Any, change: _Change) -> None:
    version = error = None
    try:
        version = wait_version(*change.asked, SLICE_S)
    except BaseException as raised:
        error = raised
    with _guard:
        goes_on = version is None and error is None and change.waiting > 0
        if not goes_on:
            del _changes[name]
    if goes_on:
        _begin(name, change)
    elif error is not None:
        change.told.set_exception(error)
    elif version is not None:
        change.told.set_result(version)


def _begin(name: Any, change: _Change) -> None:
    try:
        sleep(_look, name, change)
    except BaseException as error:  # no thread can be had, or the interpreter ends
        with _guard:
            _changes.pop(name, None)
        change.told.set_exception(error)


async def wait_version_async(
    region: Any, key: Any, newer_than: int, seconds: float = math.inf
) -> int | None:
    """`wait_version` for an event loop, whose other tasks go on."""
    import asyncio  # here, so that whoever never awaits does not pay for it

    version = wait_version(region, key, newer_than, 0.0)
    if version is not None or seconds <= 0:
        return version
    name = region.handle, region.index, repr(key), newer_than
    with _guard:
        change = _changes.get(name)
        known = change is not None
        if change is None:
            change = _changes[name] = _Change(region, key, newer_than)
        change.waiting += 1
    try:
        if not known:
            _begin(name, change)
        told = asyncio.shield(asyncio.wrap_future(change.told))
        # Not wait_for: that of Python 3.11 drops a cancellation that comes with the change.
        async with asyncio.timeout(None if seconds == math.inf else seconds):
            return await told
    except TimeoutError:
        return wait_version(region, key, newer_than, 0.0)
    finally:
        with _guard:
            change.waiting -= 1
