"""Write-through: the backing store has a value before any caller can read it from the cache.

The writer holds the key from before it calls the backing store until the value is cached, so both
see the writes of a key in the same order. Readers get the old value meanwhile, and the entry is not
evicted. The cached value is dropped if the writer is killed, if the backing store raises, or if the
cache cannot take the new value.
"""

from __future__ import annotations

import contextlib
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Count
from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.entry import PID, PURPOSE, STORE, Holder, Times, writers_of
from dsm_native._store.cache.settings import CacheSettings
from dsm_native._store.cache.storage import Storage
from dsm_native._store.cache.waiting import await_change
from dsm_native._store.cache.writes import conflict, forget
from dsm_native._store.regions.holders import watch_holder
from dsm_native._store.regions.region import Key, Value
from dsm_native.exceptions import DSMError, LockTimeoutError, StoreFullError, VersionConflictError


class WriteThroughCache(Cache[Key, Value]):
    """A `Cache` that was opened with `write="through"`."""

    def __init__(
        self, handle: Handle, name: str, settings: CacheSettings, storage: Storage
    ) -> None:
        super().__init__(handle, name, settings, storage)
        self._writes_through = True

    def _write(
        self, key: Any, value: Any, times: Times, if_version: Count | None, timeout: float | None
    ) -> int:
        holder = self._holder(STORE)
        try:
            version, alone = self._hold(key, holder, if_version, timeout)
            self._storage.save({key: value})
            try:
                if alone:  # otherwise it is unknown which change the backing store got last
                    with contextlib.suppress(VersionConflictError, StoreFullError):
                        return self._store(key, value, times, version)
                forget(self, key, holder)
            except DSMError as error:
                error.outcome = "committed"  # the backing store has the value
                raise
            return version
        except BaseException:
            self._release(key, holder)
            raise

    def _hold(
        self, key: Any, holder: Holder, if_version: Count | None, timeout: float | None
    ) -> tuple[int, bool]:
        """Return the version at which the key is held, and whether it has no other writer."""
        limit = self._handle.lock_timeout if timeout is None else timeout
        end = time.monotonic() + limit
        while True:
            entry = self._entry(key)
            if if_version is not None and if_version != entry.version:
                raise conflict(key, if_version, entry.version)
            others = writers_of(entry)
            if pids := [other[PID] for other in others if other[PURPOSE] == STORE]:
                if time.monotonic() >= end:
                    raise LockTimeoutError(
                        f"cannot write {key!r} of cache {self.name!r}: pid {pids[0]} has been "
                        f"writing it to the backing store for {limit:g} s; nothing was changed"
                    )
                watch_holder(self._handle, pids[0])
                await_change(self, key, entry.version)
                continue
            with contextlib.suppress(VersionConflictError):
                version = self._amend(
                    key, entry, (*others, holder), keep_value=self._usable(entry), timeout=timeout
                )
                return version, not others
