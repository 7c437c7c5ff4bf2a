"""cachelib's interface, and with it that of Flask-Caching and Flask-Session.

app.config["CACHE_TYPE"] = "dsm_native.cachelib.Cache"
app.config["CACHE_OPTIONS"] = {"cluster": "shop", "max_bytes": "256M"}
"""

from __future__ import annotations

import math
from typing import Any

from cachelib import BaseCache

from dsm_native._native.parsing import parse_seconds
from dsm_native.cache.cache import Cache as SharedCache
from dsm_native.cluster.adapters import CacheOfFramework, open_cache_of
from dsm_native.exceptions import KeyNotFoundError, VersionConflictError

_EXPIRED_S = 1e-9  # for a timeout below 0


class Cache(BaseCache):
    """One cache for all workers. A timeout of 0 means that a value does not expire.

    options: those of `dsm_native.open` and `Cluster.cache`.
    """

    def __init__(
        self,
        cluster: str = "flask",
        default_timeout: Any = 300,
        ignore_delete_many_errors: bool = True,
        **options: Any,
    ) -> None:
        super().__init__(default_timeout)
        self._cluster, self._options = cluster, options

    @CacheOfFramework
    def _cache(self) -> SharedCache:
        return open_cache_of(self._cluster, "cachelib", self._options)

    def _ttl(self, timeout: Any) -> float:
        timeout = self.default_timeout if timeout is None else timeout
        return max(parse_seconds("timeout", timeout) or math.inf, _EXPIRED_S)

    def get(self, key: str) -> Any:
        return self._cache.get(key)

    def set(self, key: str, value: Any, timeout: Any = None) -> bool:
        self._cache.put(key, value, ttl=self._ttl(timeout))
        return True

    def add(self, key: str, value: Any, timeout: Any = None) -> bool:
        try:
            self._cache.put(key, value, ttl=self._ttl(timeout), if_version=0)
            return True
        except VersionConflictError:
            return False

    def delete(self, key: str) -> bool:
        try:
            self._cache.delete(key)
            return True
        except KeyNotFoundError:
            return False

    def delete_many(self, *keys: str) -> list[str]:
        self._cache.invalidate(*keys)
        return list(keys)

    def has(self, key: str) -> bool:
        return key in self._cache

    def clear(self) -> bool:
        self._cache.clear()
        return True

    def inc(self, key: str, delta: int = 1) -> int:
        """Atomic; the counter expires when it would have."""
        return self._cache.add(key, delta, ttl=self._ttl(None))

    def dec(self, key: str, delta: int = 1) -> int:
        """As `inc`."""
        return self.inc(key, -delta)
