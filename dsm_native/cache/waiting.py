"""Waiting for a caller that loads or saves.

Under gevent that caller may be a greenlet of this thread. It runs only while the thread waits in
Python, so these waits poll there.
"""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._base.deadline import SLICE_S
from dsm_native._base.threads import green
from dsm_native._native.waiting import wait_version

if TYPE_CHECKING:
    from dsm_native._native.cache import CacheCore
    from dsm_native._native.region import RegionCore
    from dsm_native.sync.locks import Lock

_POLL_S = 0.005


def await_change(cache: CacheCore | RegionCore, key: Any, version: int) -> None:
    """Wait until the key has another version, or for one slice."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_anything_patched():
        sys.modules["gevent"].sleep(_POLL_S)
    else:
        wait_version(cache, key, version, SLICE_S, True)


def run_locked(lock: Lock, timeout: float | None, work: Callable[[], object]) -> bool:
    """Call work() with the lock held. Returns False if the lock was not granted in time.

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
