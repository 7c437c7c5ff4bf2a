"""Delays the suspension of the main thread at SIGTERM while it holds a lock that the save needs.

_cluster/sigterm.py suspends that thread, and saves in another. Any thread may call these functions.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeVar

Result = TypeVar("Result")


class _Calls(threading.local):
    depth = 0
    suspend: Callable[[], None] | None = None


_calls = _Calls()


def run_unsuspended(work: Callable[[], Result]) -> Result:
    """Return the result of `work`, after any suspension that has been delayed meanwhile."""
    _calls.depth += 1
    try:
        return work()
    finally:
        _calls.depth -= 1
        if not _calls.depth and (suspend := _calls.suspend) is not None:
            _calls.suspend = None
            suspend()


def delay_suspension(suspend: Callable[[], None]) -> bool:
    """Have this thread's `run_unsuspended` call `suspend` at its end. Return False outside one."""
    if _calls.depth:
        _calls.suspend = suspend
    return bool(_calls.depth)
