"""The reading half of a cache, and the callbacks of its native base class.

`CacheCore` (`_native/caches/cache.pyx`) serves hits and uncontended misses. Every other read
comes here.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import check_level, check_seconds
from dsm_native._native.caches.cache import PRESENT, Entry
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.prefixes import Prefix
from dsm_native._store.cache.entry import Times
from dsm_native._store.cache.loading import Request, obtain, obtain_many
from dsm_native._store.cache.maintenance import PAUSE_S, Maintenance
from dsm_native._store.cache.settings import CacheSettings
from dsm_native._store.cache.state import CacheState
from dsm_native._store.cache.storage import NO_VALUE, Storage
from dsm_native._store.cache.writes import release_abandoned
from dsm_native.exceptions import VersionConflictError

MAINTENANCE = PerHandle(lambda handle, cache_name: Maintenance(), inherited=True)


class CacheBase(CacheState):
    """The reads and helpers that every kind of cache has. See `Cache`."""

    _is_cache = True  # transactions refuse it

    def __init__(
        self, handle: Handle, name: str, settings: CacheSettings, storage: Storage
    ) -> None:
        super().__init__(handle, name, settings, storage)
        self._set_lifetimes(settings.ttl or math.inf, settings.fresh or math.inf)
        self._live = settings.live
        self._loader = storage.load if storage.loads else None
        self._maintenance: Maintenance = MAINTENANCE.get(handle, name)
        self._abandoned = self._maintenance.abandoned
        self._maintenance.serve(self, self._maintenance_pause())

    def _maintenance_pause(self) -> float:
        return PAUSE_S

    def _has_expired(self, entry: Entry) -> bool:
        return entry.state == PRESENT and not self._usable(entry)

    # ---- called by CacheCore --------------------------------------------------------------------

    _check_seconds = staticmethod(check_seconds)
    _release_abandoned = release_abandoned

    def _start(self) -> None:
        """Prepare for this process's first read or write."""
        if self._writes_back:  # each process that uses the cache also saves
            self._storage.check_writable()
        self._maintenance.start()

    def _on_copy(self) -> None:
        if self._settings.on_change == "update":
            self._notifier.listen()

    def _read_held(self, key: Any) -> Any:
        """Read an entry that is stale or has holders, in a cache without a loader."""
        entry = self._entry(key)
        if self._usable(entry):
            self._count_hit(entry)
            return entry.value
        self._count_miss()
        return NO_VALUE

    def _load_contended(
        self,
        key: Any,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        ttl: float | None,
        fresh: float | None,
    ) -> Any:
        return obtain(Request(self, key, ttl, fresh), partial(function, *arguments, **keywords))

    # ---- reads ----------------------------------------------------------------------------------

    def _current(self, key: Any) -> tuple[Any, int, Times | None]:
        """Return the key's value, the version by which to change it, and its times.

        The value comes from the backing store if the cache lacks it. Without a value, the result
        has NO_VALUE and no times.

        Raises:
            Exception: Any error of the backing store.
        """
        entry = self._entry(key)
        while not (usable := self._usable(entry)) and self._storage.loads:
            self._save_expired(key)
            self.get(key)
            entry = self._entry(key)
            while not entry.version:  # the value is too large to cache, but it needs a version
                with contextlib.suppress(VersionConflictError):
                    self._amend(key, entry, ())
                entry = self._entry(key)
            if usable := self._usable(entry):
                break
            if not entry.dirty:
                value = self._storage.load(key)  # after reading the version, so it is no older
                return value, entry.version, None if value is NO_VALUE else self._times()
        if not usable or entry.value is NO_VALUE:
            return NO_VALUE, entry.version, None
        return entry.value, entry.version, (entry.fresh, entry.expires, entry.own_ttl)

    def _get_many(self, keys: Iterable[Any], default: Any, consistency: str | None) -> list[Any]:
        check_level(consistency)
        if not self._storage.loads_many:
            return [self.get(key, default) for key in keys]
        keys = list(keys)
        found = {key: value for key in keys if (value := self._cached(key)) is not NO_VALUE}
        wanted = dict.fromkeys(key for key in keys if key not in found)
        found |= obtain_many(self, wanted, self._storage.load_many)
        values = (found[key] if key in found else self.get(key, NO_VALUE) for key in keys)
        return [default if value is NO_VALUE else value for value in values]

    def __len__(self) -> int:
        return sum(map(self.__contains__, self._objects))

    def __bool__(self) -> bool:
        return any(map(self.__contains__, self._objects))

    def _iter_keys(self, prefix: Prefix) -> Iterator[Any]:
        return filter(self.__contains__, self._stored_keys(prefix))

    def _read_pairs(self, keys: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
        """Yield the (key, value) pair of each of the keys that is cached. Loads nothing."""
        for key in keys:
            entry = self._entry(key)
            if entry.state == PRESENT and self._usable(entry):
                value = self._cached(key) if self._live else NO_VALUE
                yield key, entry.value if value is NO_VALUE else value
