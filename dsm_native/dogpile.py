"""A backend of dogpile.cache: `make_region().configure("dsm_native", arguments={...})`.

arguments: `cluster`, its name, and options of `dsm_native.open` and `Cluster.cache`. The locks by
which one process computes a value for all are given back when that process is killed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from dogpile.cache.api import NO_VALUE, BytesBackend, CacheMutex

from dsm_native.cache.cache import Cache
from dsm_native.cluster.adapters import CacheOfFramework, open_cache_of
from dsm_native.regions.key_lock import KeyLock


class Mutex(CacheMutex):
    """The lock of a key: for all processes, and given back when its holder is killed."""

    def __init__(self, lock: KeyLock) -> None:
        self._lock = lock

    def acquire(self, wait: bool = True) -> bool:
        if not wait and self._lock.locked():  # by this thread, too
            return False
        return self._lock.acquire(wait)

    def release(self) -> None:
        self._lock.release()

    def locked(self) -> bool:
        return self._lock.locked()


class Backend(BytesBackend):
    """Values are dogpile's own bytes."""

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self._options = dict(arguments)
        self._cluster = self._options.pop("cluster", "dogpile")

    @CacheOfFramework
    def _cache(self) -> Cache:
        return open_cache_of(self._cluster, "dogpile", self._options)

    def get_mutex(self, key: str) -> Any:
        return Mutex(self._cache.lock(key))

    def get_serialized(self, key: str) -> Any:
        return self._cache.get(key, NO_VALUE)

    def get_serialized_multi(self, keys: Iterable[str]) -> Any:
        return self._cache.get_many(keys, NO_VALUE)

    def set_serialized(self, key: str, value: bytes) -> None:
        self._cache.put(key, value)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        self._cache.put_many(mapping)

    def delete(self, key: str) -> None:
        self._cache.invalidate(key)

    def delete_multi(self, keys: Iterable[str]) -> None:
        self._cache.invalidate(*keys)
