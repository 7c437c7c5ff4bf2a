"""Detects a read-modify-write of an eventual region under a lock, which can lose updates.

A lock passes on no writes of an eventual region, because its calls must never wait for another
replica. regions/sessions.py reports the locks, and the replicas report their calls while `held` is
not empty. A holder that catches up before it reads, or whose puts are strong, loses nothing.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Hashable
from typing import Any

READS_MAX = 1024  # a lock may be held for the life of a process


class _Hold:
    def __init__(self, handle: Any, report: Callable[[Any], None]) -> None:
        self.handle, self.report, self.thread = handle, report, threading.get_ident()
        self.caught_up: set[int] = set()  # regions
        self.reads: set[tuple[int, Any]] = set()  # the region and key of reads that may be stale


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


def note_read(region: Any, key: Any) -> None:
    """Record a read of the home replica. The key is Ellipsis if it may be any."""
    for hold in _find_holds(region):
        if len(hold.reads) >= READS_MAX:
            hold.reads.clear()
        with contextlib.suppress(TypeError):  # the key is not hashable
            hold.reads.add((region._number, key))


def note_catch_up(region: Any) -> None:
    """Record that the home replica has all earlier writes."""
    for hold in _find_holds(region):
        hold.caught_up.add(region._number)


def note_put(region: Any, key: Any) -> None:
    """Report a plain put of a key after a read of it that may have been stale."""
    number = region._number
    for hold in _find_holds(region):
        with contextlib.suppress(TypeError):  # the key is not hashable
            if number not in hold.caught_up and {(number, key), (number, ...)} & hold.reads:
                hold.report(region)
