"""Django's cache in shared memory: one for all workers, whoever of them is restarted or killed.

    CACHES = {
        "default": {
            "BACKEND": "dsm_native.django.Cache",
            "LOCATION": "shop",  # the cluster's name
            "OPTIONS": {"max_bytes": "256M", "linger": 60},
        }
    }

OPTIONS are those of `dsm_native.open` and `Cluster.cache`, both optional. `cache.get_or_set` loads
a value once for all workers.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from dsm_native._native.parsing import parse_seconds
from dsm_native.cache.cache import Cache as SharedCache
from dsm_native.cluster.adapters import CacheOfFramework, open_cache_of
from dsm_native.exceptions import KeyNotFoundError, VersionConflictError


class Cache(BaseCache):  # type: ignore[misc]
    """The backend; Django's documentation says what its methods do."""

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._location = location or "django"
        self._options = dict(params.get("OPTIONS", {}))

    @CacheOfFramework
    def _cache(self) -> SharedCache:
        return open_cache_of(self._location, "django", self._options)

    def _ttl(self, timeout: Any) -> float:
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return math.inf if timeout is None else parse_seconds("timeout", timeout)

    def add(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> bool:
        key, ttl = self.make_and_validate_key(key, version=version), self._ttl(timeout)
        if ttl <= 0:
            return key not in self._cache
        try:
            self._cache.put(key, value, ttl=ttl, if_version=0)
            return True
        except VersionConflictError:
            return False

    def get(self, key: str, default: Any = None, version: Any = None) -> Any:
        return self._cache.get(self.make_and_validate_key(key, version=version), default)

    def set(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> None:
        key, ttl = self.make_and_validate_key(key, version=version), self._ttl(timeout)
        if ttl <= 0:
            self._cache.invalidate(key)
        else:
            self._cache.put(key, value, ttl=ttl)

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: Any = None) -> bool:
        if self._ttl(timeout) <= 0:
            return self.delete(key, version=version)
        key = self.make_and_validate_key(key, version=version)
        return self._cache.touch(key, self._ttl(timeout))

    def delete(self, key: str, version: Any = None) -> bool:
        try:
            self._cache.delete(self.make_and_validate_key(key, version=version))
            return True
        except KeyNotFoundError:
            return False

    def has_key(self, key: str, version: Any = None) -> bool:
        return self.make_and_validate_key(key, version=version) in self._cache

    def incr(self, key: str, delta: int = 1, version: Any = None) -> int:
        made = self.make_and_validate_key(key, version=version)
        if made not in self._cache:
            raise ValueError(f"Key {key!r} not found")
        return self._cache.add(made, delta)

    def get_or_set(
        self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> Any:
        """If `default` is a function, it is called once for all processes that ask."""
        ttl = self._ttl(timeout)
        if not callable(default) or ttl <= 0:
            return super().get_or_set(key, default, timeout, version)
        call: Callable[[], Any] = default
        made = self.make_and_validate_key(key, version=version)
        return self._cache.get_or_load(made, lambda _: call(), ttl=ttl)

    def clear(self) -> None:
        self._cache.clear()
