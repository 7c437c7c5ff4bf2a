"""The shared record of the holders that keep a manager, or one of its objects, alive.

    (manager, identity)   (the pickled class that frees the object, {token: process})
    (0, "pid.start")      (b"", {PARENT: that process, salt: a child that it has forked})

A manager's own identity is its number. The process of a token is (pid, start time), or None while
it is unknown. A token counts until it is removed or its process is dead. PINNED is never removed.

A fork changes no object's record. A process instead counts as alive while any forked descendant is,
and it leaves tokens to its children when it drops an object that they have inherited. A child that
drops the object first stores the negative of that token, so that its parent skips it.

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
from dsm_native._managers.owned.spare import free_spare
from dsm_native._managers.proxy import managed_region
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store.regions.region import DirectRegion
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    StoreFullError,
    VersionConflictError,
)

if TYPE_CHECKING:
    from dsm_native._native.cluster.handle import Handle

REGION = OWN_REGIONS + "holders"
PINNED = 0
PARENT = 1  # keeps a record of children for as long as its process can add one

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

    def remove(
        self, key: Key, token: int, successors: Tokens | None = None, is_inherited: bool = False
    ) -> None:
        """Replace a token with those of children, and free the object if no token counts."""

        def change(tokens: Tokens) -> None:
            if tokens.pop(token, PINNED) == PINNED and is_inherited:
                tokens[-token] = process_self()
            for successor, process in (successors or {}).items():
                if not tokens.pop(-successor, None):
                    tokens[successor] = process
            parent = multiprocessing.parent_process()
            known = os.getpid(), parent and parent.pid  # this saves a read of /proc in each task
            if not any(process is None or process[0] in known for process in tokens.values()):
                self._remove_dead(tokens, process_alive, stops_early=True)

        self._revise(key, change)

    def resolve(self, key: Key, token: int, process: Process | None, is_alive: IsAlive) -> None:
        """Give a token its process, or remove it if that is None. Remove all dead holders."""

        def change(tokens: Tokens) -> None:
            if tokens.pop(token, PINNED) != PINNED and process is not None:
                tokens[token] = process
            self._remove_dead(tokens, is_alive)

        self._revise(key, change)

    def add_child(self, salt: int) -> Key:
        """Record a fork of this process. Return the key under which to resolve the salt."""
        key = _build_children_key(own := process_self())
        if not self.add(key, salt, None):
            with contextlib.suppress(VersionConflictError):  # another thread was faster
                self._region.put(key, (b"", {PARENT: own}), if_version=0)
            self.add(key, salt, None)
        return key

    def find_children(self) -> Tokens:
        """Return the forked children of this process by salt. Some of them may be dead."""
        children = self._read_children(own := process_self())
        if self._remove_dead(children, process_alive, stops_early=True):
            self._prune(_build_children_key(own), process_alive)
        return children

    def sweep(self) -> int:
        """Remove the dead holders of all objects. Return the number of the remaining tokens."""
        count, is_alive = 0, cache(process_alive)
        for key, (_, tokens) in [*self._region.items()]:
            if self._remove_dead(tokens, is_alive):
                self._prune(key, is_alive)
            count += len(tokens)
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

    def _read_children(self, process: Process) -> Tokens:
        children: Tokens = self._region.get(_build_children_key(process), (b"", {}))[1]
        children.pop(PARENT, None)
        return children

    def _has_survivor(self, ancestor: Process, is_alive: IsAlive) -> bool:
        """Return whether a process or any of its forked descendants may be alive."""
        pending: list[Process | None] = [ancestor]
        while pending:
            if (process := pending.pop()) is None or is_alive(*process):
                return True
            pending += self._read_children(process).values()  # complete, because it is dead
        return False

    def _remove_dead(self, tokens: Tokens, is_alive: IsAlive, stops_early: bool = False) -> bool:
        """Remove the tokens that no longer count, and return whether there were any."""
        before = len(tokens)
        for token, process in [*tokens.items()] if PINNED not in tokens else ():
            if process is not None and not self._has_survivor(process, is_alive):
                del tokens[token]
            elif stops_early:
                break
        return len(tokens) < before

    def _prune(self, key: Key, is_alive: IsAlive) -> None:
        self._revise(key, lambda tokens: self._remove_dead(tokens, is_alive))

    def _revise(self, key: Key, change: Callable[[Tokens], object]) -> bool:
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
            if kind:
                self._free(key, kind)
            return True


def _build_children_key(process: Process) -> Key:
    return 0, f"{process[0]}.{process[1]}"


find_holders = PerHandle(Holders, inherited=True).get
