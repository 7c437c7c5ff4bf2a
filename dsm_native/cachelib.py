"""A cachelib backend in shared memory, for Flask-Caching and Flask-Session.

::

    app.config["CACHE_TYPE"] = "dsm_native.cachelib.Cache"
    app.config["CACHE_OPTIONS"] = {"cluster": "shop", "max_bytes": "256M"}
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping
from typing import Any

from cachelib import BaseCache

from dsm_native._native.parsing import parse_seconds
from dsm_native.cache.batches import read_batch, write_batch
from dsm_native.cache.cache import Cache as SharedCache
from dsm_native.cluster.adapters import CacheOfFramework, Origin, cache_name, open_cache_of
from dsm_native.exceptions import KeyNotFoundError

_EXPIRED_S = 1e-9  # for a negative timeout


def _flask_key_prefix(cache: Cache) -> str | None:
    """Return CACHE_KEY_PREFIX if Flask-Caching is constructing the cache.

    Flask-Caching passes its configuration to every backend except those with "cachelib" in their
    path. No application context is active either, so only its stack frame has the prefix.
    """
    frame = inspect.currentframe()
    frame = frame and frame.f_back
    while frame is not None and frame.f_locals.get("self") is cache:  # subclasses' constructors
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__") != "flask_caching":
        return None
    prefix: str | None = frame.f_locals.get("config", {}).get("CACHE_KEY_PREFIX")
    return prefix


class Cache(BaseCache):
    """One cache for all workers of a host. cachelib's documentation describes its methods.

    Args:
        cluster: The name of the cluster.
        default_timeout: Seconds until a value expires, or a timedelta. 0 means never.
        ignore_delete_many_errors: Accepted for Flask-Caching. `delete_many` has no such errors.
        key_prefix: Each prefix has a separate cache, with its own bound. Defaults to
            CACHE_KEY_PREFIX under Flask-Caching.
        threshold: The most entries, as for cachelib's `SimpleCache`. 0 means no limit.
        **options: Keywords of `dsm_native.open` and `Cluster.cache`.
    """

    def __init__(
        self,
        cluster: str = "flask",
        default_timeout: Any = 300,
        ignore_delete_many_errors: bool = True,
        *,
        key_prefix: str | None = None,
        threshold: int = 0,
        **options: Any,
    ) -> None:
        super().__init__(default_timeout)
        self.key_prefix = str((_flask_key_prefix(self) if key_prefix is None else key_prefix) or "")
        self._cluster = cluster
        self._options = {"maxsize": threshold, **options} if threshold else options

    @CacheOfFramework
    def _cache(self) -> SharedCache[str, Any]:
        name = cache_name("cachelib", self.key_prefix)
        origin = Origin(name, ("cachelib",) if self.key_prefix else (), only_released=True)
        return open_cache_of(self._cluster, name, self._options, [origin])

    def _ttl(self, timeout: Any) -> float:
        timeout = self.default_timeout if timeout is None else timeout
        return max(parse_seconds("timeout", timeout) or math.inf, _EXPIRED_S)

    def get(self, key: str) -> Any:
        return self._cache.get(key)

    def get_many(self, *keys: str) -> list[Any]:
        """Return the values as of one instant, with None for a missing key."""
        return [*map(read_batch(self._cache, [*keys]).get, keys)]

    def set(self, key: str, value: Any, timeout: Any = None) -> bool:
        """Store a value. Returns False if it is too large to be cached."""
        return bool(self._cache.put(key, value, ttl=self._ttl(timeout)))

    def set_many(self, mapping: Mapping[str, Any], timeout: Any = None) -> list[Any]:
        """Store many values, which `get_many` sees together. Returns the keys that were stored."""
        stored: list[str] = []
        keys = (key for key, value in mapping.items() if self.set(key, value, timeout))
        write_batch(self._cache, lambda: stored.extend(keys))
        return stored

    def add(self, key: str, value: Any, timeout: Any = None) -> bool:
        return self._cache.put_if_absent(key, value, ttl=self._ttl(timeout))

    def delete(self, key: str) -> bool:
        try:
            self._cache.delete(key)
        except KeyNotFoundError:
            return False
        return True

    def delete_many(self, *keys: str) -> list[str]:
        cache = self._cache
        write_batch(cache, lambda: cache.invalidate(*keys))
        return list(keys)

    def has(self, key: str) -> bool:
        return key in self._cache

    def clear(self) -> bool:
        """Delete the entries of this key prefix."""
        self._cache.clear()
        return True

    def inc(self, key: str, delta: int = 1) -> int:
        """Add to a counter atomically. An existing counter keeps its timeout."""
        return self._cache.add(key, delta, ttl=self._ttl(None))

    def dec(self, key: str, delta: int = 1) -> int:
        """Subtract from a counter atomically. An existing counter keeps its timeout."""
        return self.inc(key, -delta)
