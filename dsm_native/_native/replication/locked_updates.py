"""Notices a read-modify-write of an eventual region under a lock, which can lose updates.

A lock passes on no writes of an eventual region, because its calls must never wait for another
replica. regions/sessions.py reports the locks, and the replicas report their calls while `held` is
not empty. A holder that catches up before it reads, or whose puts are strong, loses nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable

from dsm_native._typing import Any


class _Hold:
    def __init__(self, handle: Any, report: Callable[[Any], None]) -> None:
        self.handle, self.report, self.thread = handle, report, threading.get_ident()
        self.is_current: dict[int, bool] = {}  # by region: whether the holder has caught up


held: dict[Hashable, _Hold] = {}


def note_acquire(handle: Any, lock: Hashable, report: Callable[[Any], None]) -> None:
    """Watch this thread until the release. `report` is called with each region that is at risk."""
    held[id(handle), lock] = _Hold(handle, report)


def note_release(handle: Any, lock: Hashable) -> None:
    """Stop watching a lock. Any thread may call this."""
    held.pop((id(handle), lock), None)


def _find_holds(region: Any) -> list[_Hold]:
    found, thread = [], threading.get_ident()
    for key, hold in held.copy().items():
        if hold.handle.closed:
            held.pop(key, None)
        elif hold.thread == thread and hold.handle is region._handle:
            found.append(hold)
    return found


def note_read(region: Any) -> None:
    """Record a read of the home replica."""
    for hold in _find_holds(region):
        hold.is_current.setdefault(region._number, False)


def note_catch_up(region: Any) -> None:
    """Record that the home replica has all earlier writes."""
    for hold in _find_holds(region):
        hold.is_current[region._number] = True


def note_put(region: Any) -> None:
    """Report a plain put that follows a read which may have been stale."""
    for hold in _find_holds(region):
        if hold.is_current.get(region._number) is False:
            hold.report(region)
