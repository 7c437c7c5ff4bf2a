"""Lets a program wait for the subtasks whose parent has returned.

Only the parent's process knows such an *orphan*. It takes a shared file lock for the program before
the parent's reply, and releases it when the program's last orphan there has finished. An orphan's
own orphans are thus announced before it ends, so the lock is never free too early. A kill releases
the lock, and also ends the orphans. The process has a record in the store while it holds the lock,
so a record that outlasts the lock shows that loss.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import deque
from collections.abc import Collection, Iterable
from posix import urandom
from typing import Any

from dsm_native._base.lifetime.ending import has_lock, poll, set_lock
from dsm_native._base.lifetime.unit import ORPHANS, UNITS
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.regions.hidden import cached_region
from dsm_native.exceptions import DSMError

_RECORDS = OWN_REGIONS + "orphans"  # a program's token and some random bytes -> the holder's pid


def _locate(token: str) -> int:
    return ORPHANS + sum(map(int, token.split(":")[:2])) % UNITS


def has_orphans(handle: Handle, token: str) -> bool:
    """Return whether another process has orphans of the submitter with this token."""
    return has_lock(handle, _locate(token))


def await_orphans(handle: Handle, tokens: Collection[str]) -> None:
    """Wait until no other process has orphans of some submitters."""
    poll(lambda _: any(has_orphans(handle, token) for token in tokens))


def take_losses(handle: Handle, tokens: Collection[str]) -> list[int]:
    """Return the pids of the processes that have ended with orphans of some submitters, once."""
    pids = []
    with contextlib.suppress(DSMError):  # the cluster has stopped, or is corrupt
        if _RECORDS in handle.region_numbers() and len(records := cached_region(handle, _RECORDS)):
            keys = [key for key in records if key[0] in tokens]
            await_orphans(handle, {key[0] for key in keys})  # live processes delete their records
            for key in keys:
                if pid := records.get(key):
                    pids.append(pid)
                    del records[key]
    return pids


class Orphans:
    """The orphans of one node or deputy. Any thread may use it.

    Attributes:
        futures: By the token of their program. Some may have finished.
    """

    def __init__(self, handle: Handle) -> None:
        self._handle, self._lock = handle, threading.RLock()
        self.futures: dict[str, deque[Any]] = {}
        self._records: dict[str, tuple[str, bytes]] = {}  # by the token, the key of each

    def add(self, token: str, futures: Iterable[Any]) -> None:
        """Announce the unfinished futures of a task that returns."""
        if unfinished := [one for one in futures if not one.done()]:
            with self._lock:
                self.futures.setdefault(token, deque()).extend(unfinished)
                set_lock(self._handle, _locate(token), True)
                if token not in self._records:
                    key = self._records[token] = token, urandom(8)
                    with contextlib.suppress(DSMError):  # the orphans run in a full store too
                        cached_region(self._handle, _RECORDS)[key] = os.getpid()
            self.release_finished()

    def release_finished(self) -> None:
        """Release the lock of each program whose orphans have finished."""
        with self._lock:
            for token, futures in [*self.futures.items()]:
                while futures and futures[0].done():
                    futures.popleft()
                if not futures:
                    if key := self._records.get(token):
                        with contextlib.suppress(DSMError):
                            del cached_region(self._handle, _RECORDS)[key]
                        del self._records[token]
                    set_lock(self._handle, _locate(token), False)
                    del self.futures[token]

    def forget(self) -> None:
        """Stop waiting for the orphans, because this process must exit. Their records stay."""
        with self._lock:
            self.release_finished()
            self._records.clear()
            for futures in self.futures.values():
                futures.clear()
        self.release_finished()
