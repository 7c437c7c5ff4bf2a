"""The shared record of the holders that keep a manager, or one of its objects, alive.

    (manager, identity)   (the pickled class that frees the object, {token: process})

A manager's own identity is its number. The process of a token is (pid, start time), or None while
it is unknown. A token counts until it is removed or its process is dead. PINNED is never removed.

A token is added only while another one protects the object, so a record never returns. Each change
is one conditional put, and no call waits for a lock of its own thread. The process that deletes a
record frees the object. A kill at that point leaves the data until the cluster ends, and a kill at
any other point leaves at most a token.
"""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import pickle
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING

from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.waiting import process_alive, process_self
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    StoreFullError,
    VersionConflictError,
)
from dsm_native.managed.owned.spare import free_spare
from dsm_native.managed.proxy import managed_region
from dsm_native.regions.region import DirectRegion

if TYPE_CHECKING:
    from dsm_native._native.cluster.handle import Handle

REGION = OWN_REGIONS + "holders"
PINNED = 0

Key = tuple[int, int | str]
Process = tuple[int, int]
Tokens = dict[int, Process | None]
IsAlive = Callable[[int, int], bool]


class Holders:
    """One process's access to the records of a cluster. Safe for any thread and finalizer."""

    def __init__(self, handle: Handle) -> None:
        self.handle, self.cluster_name, self.objects = handle, handle.name, managed_region(handle)
        self._region = DirectRegion(handle, REGION, *handle.open_region(REGION, 1, True, False))

    def create(self, key: Key, kind: type, token: int) -> None:
        """Record a new object, which this process holds. `kind._delete(self, key)` frees it."""
        self._region.put(key, (pickle.dumps(kind), {token: process_self()}))

    def add(self, key: Key, token: int, process: Process | None, replaced: int = -1) -> bool:
        """Add a token, optionally in place of another. Return whether the object is counted."""

        def change(tokens: Tokens) -> None:
            tokens.pop(replaced, None)
            tokens[token] = process

        return self._revise(key, change)

    def remove(self, key: Key, token: int) -> None:
        """Remove a token, and free the object if no other one counts."""

        def change(tokens: Tokens) -> None:
            tokens.pop(token, None)
            parent = multiprocessing.parent_process()
            known = os.getpid(), parent and parent.pid  # this saves a read of /proc in each task
            if not any(process is None or process[0] in known for process in tokens.values()):
                _remove_dead(tokens, process_alive, stops_early=True)

        self._revise(key, change)

    def resolve(self, key: Key, token: int, process: Process | None, is_alive: IsAlive) -> None:
        """Give a token its process, or remove it if that is None. Remove all dead holders."""

        def change(tokens: Tokens) -> None:
            if tokens.pop(token, PINNED) != PINNED and process is not None:
                tokens[token] = process
            _remove_dead(tokens, is_alive)

        self._revise(key, change)

    def sweep(self) -> int:
        """Remove the dead holders of all objects. Return the number of the remaining tokens."""
        count, is_alive = 0, cache(process_alive)
        for key, (_, tokens) in [*self._region.items()]:
            before = len(tokens)
            _remove_dead(tokens, is_alive)
            count += len(tokens)
            if len(tokens) < before:
                self._revise(key, lambda latest: _remove_dead(latest, is_alive))
        return count

    def free_all(self, manager: int) -> None:
        """Free the objects of a manager, whatever their holders, and delete its own record."""
        for key in [*self._region.keys(prefix=(manager,))]:
            with contextlib.suppress(KeyError, LockTimeoutError, StoreFullError):
                kind = self._region.pop(key)[0]
                if key[1] != manager:
                    self._free(key, kind)

    def _free(self, key: Key, kind: bytes) -> None:
        # Its creation may have failed, or a stopped process may hold a lock.
        with contextlib.suppress(KeyError, LockTimeoutError, StoreFullError):
            pickle.loads(kind)._delete(self, key)

    def _revise(self, key: Key, change: Callable[[Tokens], None]) -> bool:
        """Apply a change, unless the object is pinned or gone. Return whether it was applied."""
        refusals = itertools.count(1)
        while True:
            try:
                (kind, tokens), version = self._region.get_versioned(key)
                if PINNED in tokens:
                    return False
                change(tokens)
                if tokens:
                    self._region.put(key, (kind, tokens), if_version=version)
                    return True
                self._region.delete(key, if_version=version)
            except KeyNotFoundError:
                return False
            except VersionConflictError:
                continue
            except StoreFullError:
                if not free_spare(self.objects, next(refusals)):
                    raise
                continue
            self._free(key, kind)
            return True


def _remove_dead(tokens: Tokens, is_alive: IsAlive, stops_early: bool = False) -> None:
    for token, process in [*tokens.items()] if PINNED not in tokens else ():
        if process is not None and not is_alive(*process):
            del tokens[token]
        elif stops_early:
            return


find_holders = PerHandle(Holders, inherited=True).get
