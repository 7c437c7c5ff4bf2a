"""Waits for a caller that loads or saves. Under gevent it may be a greenlet of this thread."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._base.deadline import SLICE_S
from dsm_native._native.stalls import StalledError
from dsm_native._native.waiting import wait_version
from dsm_native._store.regions.steps import defer_step

if TYPE_CHECKING:
    from dsm_native._native.caches.cache import CacheCore
    from dsm_native._native.regions.region import RegionCore
    from dsm_native._store.sync.locks import Lock

# Changes and deaths wake a waiter. It checks this often for a death that it has missed.
RECHECK_S = 0.5


def await_change(
    cache: CacheCore | RegionCore, key: Any, version: int, seconds: float = SLICE_S
) -> None:
    """Wait until the key may have another version, for at most `seconds`."""
    wait_version(cache, key, version, seconds, True)


def run_locked(lock: Lock, timeout: float | None, work: Callable[[], object]) -> bool:
    """Call work() with the lock held. Returns False if the lock was not granted in time.

    No interrupt leaves the lock taken: acquiring it and noting that are one native call.
    """
    taken: list[bool] = []
    try:
        taken.extend(filter(None, map(lock.acquire, [True], [-1 if timeout is None else timeout])))
        if taken:
            work()
        return bool(taken)
    finally:
        if taken:
            try:
                lock.release()
            except StalledError as stall:
                defer_step(stall, lock.release)
