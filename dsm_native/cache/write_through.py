"""Write-through: a value is in the storage before anybody reads it from the cache.

The writer holds the key from before it calls the storage until the value is in the region, so both
see the writes of a key in the same order. The others read the old value meanwhile. When the writer
is killed or the storage raises, nobody knows what the storage has: the value is forgotten. So it is
when the storage has the new one and the region cannot take it.
"""

from __future__ import annotations

import contextlib
import time
from typing import Any

from dsm_native._native.region import RegionCore
from dsm_native.cache.cache import Cache
from dsm_native.cache.entry import LOAD, STORE, Holder, holder, look_or_forget, value_of
from dsm_native.cache.keeping import conflict, keep
from dsm_native.cache.waiting import await_change
from dsm_native.exceptions import LockTimeoutError, StoreFullError, VersionConflictError
from dsm_native.regions.holders import watch_holder
from dsm_native.regions.transaction import Transaction


class WriteThroughCache(Cache):
    """Made by `Cluster.cache(write="through")`: what it says of itself is in `Cache`."""

    def _write(self, key: Any, made: Any, if_version: int | None, timeout: float | None) -> int:
        mine = holder(STORE)
        try:
            token, alone = self._hold(key, mine, if_version, timeout)
            self._storage.save({key: value_of(made)})
            with contextlib.suppress(VersionConflictError, StoreFullError):
                if alone:  # else it is not known who was the last
                    return keep(self, key, made, token)
            self._forget(key, mine)
            return token
        except BaseException:
            if mine in look_or_forget(self, key)[0][4]:
                self._forget(key, mine)
            raise

    def held(self, tx: Transaction, key: Any) -> bool:
        """Evicted, the key would be free for a second writer while the first is at work."""
        there = key in tx  # so that whoever takes it from now on ends the transaction
        return there and any(one[0] != LOAD for one in look_or_forget(self, key)[0][4])

    def _hold(
        self, key: Any, mine: Holder, if_version: int | None, timeout: float | None
    ) -> tuple[int, bool]:
        """The version at which it is held, and whether nobody else changes the storage."""
        limit = self.handle.lock_timeout if timeout is None else timeout
        end = time.monotonic() + limit
        while True:
            entry, version = look_or_forget(self, key)
            if if_version not in (None, version):
                raise conflict(key, if_version, version)
            others = tuple(one for one in entry[4] if one[0] != LOAD)
            writers = [one[1] for one in others if one[0] == STORE]
            if writers:
                if time.monotonic() >= end:
                    raise LockTimeoutError(
                        f"{key!r} of cache {self.name!r}: pid {writers[0]} has been writing it to "
                        f"the storage for {limit:g} s"
                    )
                watch_holder(self.handle, writers[0])
                await_change(self, key, version)
                continue
            try:
                held = (*entry[:4], (*others, mine))
                return RegionCore.put(self, key, held, if_version=version), not others
            except VersionConflictError:
                continue
