"""Lets a program wait for the subtasks whose parent has returned.

Only the parent's process knows such an *orphan*. It takes a shared file lock for the program before
the parent's reply, and releases it when the program's last orphan there has finished. An orphan's
own orphans are thus announced before it ends, so the lock is never free too early. A kill releases
the lock, and also ends the orphans.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterable
from typing import Any

from dsm_native._base.ending import has_lock, set_lock
from dsm_native._base.giving_up import find_given_up
from dsm_native._base.unit import ORPHANS, UNITS
from dsm_native._native.cluster.handle import Handle


def _locate(token: str) -> int:
    return ORPHANS + sum(map(int, token.split(":")[:2])) % UNITS


def has_orphans(handle: Handle, token: str) -> bool:
    """Return whether another process has orphans of the submitter with this token."""
    return has_lock(handle, _locate(token))


class Orphans:
    """The orphans of one node or deputy. Any thread may use it.

    Attributes:
        futures: By the token of their program. Some may have finished.
    """

    def __init__(self, handle: Handle) -> None:
        self._handle, self._lock = handle, threading.RLock()
        self.futures: dict[str, deque[Any]] = {}

    def add(self, token: str, futures: Iterable[Any]) -> None:
        """Announce the unfinished futures of a task that returns, unless it has given them up."""
        if unfinished := [one for one in futures if not one.done()]:
            is_given_up = find_given_up()
            with self._lock:
                awaited = self.futures.setdefault(token, deque())
                awaited.extend(one for one in unfinished if not is_given_up(one))
                set_lock(self._handle, _locate(token), True)
            self.release_finished()

    def release_finished(self) -> None:
        """Release the lock of each program whose orphans have finished."""
        with self._lock:
            for token, futures in [*self.futures.items()]:
                while futures and futures[0].done():
                    futures.popleft()
                if not futures:
                    set_lock(self._handle, _locate(token), False)
                    del self.futures[token]

    def forget(self) -> None:
        """Stop waiting for the orphans, because this process must exit."""
        with self._lock:
            for futures in self.futures.values():
                futures.clear()
        self.release_finished()
