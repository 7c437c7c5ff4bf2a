"""Waiting for somebody who loads or saves: under gevent that may be a greenlet of this thread.

It goes on only while the thread waits in Python, so there these waits poll.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._base.threads import green
from dsm_native._native.waiting import wait_version

if TYPE_CHECKING:
    from dsm_native._native.region import RegionCore
    from dsm_native.sync.locks import Lock

SLICE_S = 0.05  # for the case that nobody is left to tell of a holder's death
_POLL_S = 0.005


def await_change(cache: RegionCore, key: Any, version: int) -> None:
    """Returns when the key has another version, or after a moment."""
    if green():
        threading.Event().wait(_POLL_S)
    else:
        wait_version(cache, key, version, SLICE_S, True)


def run_locked(lock: Lock, timeout: float | None, work: Callable[[], object]) -> bool:
    """Calls work() with the lock held, if that is granted in time (None: no limit); whether it was.

    No interrupt leaves the lock taken: acquiring it and noting that are one native call.
    """
    end = math.inf if timeout is None else time.monotonic() + timeout
    wait = 0 if green() else -1 if timeout is None else timeout
    taken: list[bool] = []
    try:
        while True:
            taken.extend(filter(None, map(lock.acquire, [True], [wait])))
            if taken:
                work()
                return True
            if time.monotonic() >= end:
                return False
            threading.Event().wait(_POLL_S)
    finally:
        if taken:
            lock.release()
