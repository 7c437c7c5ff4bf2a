"""A cachelib backend in shared memory, for Flask-Session and other users of cachelib.

::

    app.config["SESSION_TYPE"] = "cachelib"
    app.config["SESSION_CACHELIB"] = dsm_native.cachelib.Cache(
        "shop", key_prefix="sessions", evict=False
    )

For Flask-Caching, use `dsm_native.flask.Cache`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping
from typing import Any

from cachelib import BaseCache

from dsm_native._cluster.adapters import (
    CacheOfFramework,
    Origin,
    cache_name,
    open_cache_of,
    record_timeout,
    require_cluster,
)
from dsm_native._native.parsing import parse_seconds
from dsm_native._store.cache.batches import (
    add_entry,
    add_number,
    await_batch,
    delete_batch,
    has_key,
    put_batch,
    read_batch,
    read_key,
)
from dsm_native._store.cache.cache import Cache as SharedCache
from dsm_native.exceptions import KeyNotFoundError, UsageError

_EXPIRED_S = 1e-9  # for a negative timeout
_COMPUTED_PREFIXES = "cachelib()"  # the cache whose keys are (result of key_prefix(), key)

KeyPrefix = str | Callable[[], str] | None


class Cache(BaseCache):
    """One cache for all workers of a host. cachelib's documentation describes its methods.

    Args:
        cluster: The name of the cluster. Required.
        default_timeout: Seconds until a value expires, as a number, a string such as "300" or a
            timedelta. 0 means never.
        ignore_delete_many_errors: `delete_many` has no such errors. It needs a `key_prefix`,
            because Flask-Caching passes it and withholds CACHE_KEY_PREFIX.
        key_prefix: Each prefix has a separate cache, with its own bound. A function is called for
            each operation, for example to return the current tenant. Such prefixes share one cache
            and its bound.
        threshold: The most entries, as for cachelib's `SimpleCache`. 0 means no limit.
        **options: Keywords of `dsm_native.open` and `Cluster.cache`. With `evict=False`, a full
            store evicts none of the entries.

    Raises:
        UsageError: If no cluster is named.
    """

    _setting = 'cluster="{}"'  # for the error about a missing name

    def __init__(
        self,
        cluster: str | None = None,
        default_timeout: Any = 300,
        ignore_delete_many_errors: bool | None = None,
        *,
        key_prefix: KeyPrefix = None,
        threshold: int = 0,
        **options: Any,
    ) -> None:
        if ignore_delete_many_errors is not None and key_prefix is None:
            raise UsageError(
                "cannot use dsm_native.cachelib.Cache as the backend of Flask-Caching, which gives "
                'it no CACHE_KEY_PREFIX; set CACHE_TYPE = "dsm_native.flask.Cache". Elsewhere, '
                'pass key_prefix="" with ignore_delete_many_errors'
            )
        super().__init__(default_timeout)
        self.key_prefix = key_prefix if callable(key_prefix) else str(key_prefix or "")
        self._cluster = require_cluster(cluster, type(self).__module__, self._setting, "flask")
        self._options = {"maxsize": threshold, **options} if threshold else options

    @CacheOfFramework
    def _cache(self) -> SharedCache[str, Any]:
        if callable(self.key_prefix):
            origin = Origin(_COMPUTED_PREFIXES)
        else:
            name = cache_name("cachelib", self.key_prefix)
            origin = Origin(name, ("cachelib",) if self.key_prefix else (), only_released=True)
        cache = open_cache_of(self._cluster, origin.cache, self._options, [origin])
        with contextlib.suppress(UsageError):  # only a call that uses the default reports it
            record_timeout(cache, "the default timeout", self._ttl(None))
        return cache

    def _key(self, key: str) -> Any:
        return (str(self.key_prefix()), key) if callable(self.key_prefix) else key

    def _ttl(self, timeout: Any) -> float:
        timeout = self.default_timeout if timeout is None else timeout
        if isinstance(timeout, str | bytes):  # from an environment variable or a settings file
            with contextlib.suppress(ValueError):
                timeout = float(timeout)
        elif hasattr(timeout, "total_seconds"):
            timeout = timeout.total_seconds()
        return max(parse_seconds("timeout", timeout) or math.inf, _EXPIRED_S)

    def get(self, key: str) -> Any:
        return read_key(self._cache, self._key(key))

    def get_many(self, *keys: str) -> list[Any]:
        """Return the values as of one instant, with None for a missing key."""
        names = [*map(self._key, keys)]
        return [*map(read_batch(self._cache, names).get, names)]

    def set(self, key: str, value: Any, timeout: Any = None) -> bool:
        """Store a value. Returns False if it is too large to be cached."""
        key = self._key(key)
        await_batch(self._cache, key)
        return bool(self._cache.put(key, value, ttl=self._ttl(timeout)))

    def set_many(self, mapping: Mapping[str, Any], timeout: Any = None) -> list[Any]:
        """Store many values atomically. Returns the keys that were small enough to be cached."""
        items = {self._key(key): mapping[key] for key in mapping}
        oversized = {*put_batch(self._cache, items, self._ttl(timeout))}
        return [key for key in mapping if self._key(key) not in oversized]

    def add(self, key: str, value: Any, timeout: Any = None) -> bool:
        """Store a value unless the key has one. Returns False too if the value is too large."""
        return add_entry(self._cache, self._key(key), value, self._ttl(timeout))

    def delete(self, key: str) -> bool:
        key = self._key(key)
        await_batch(self._cache, key)
        try:
            self._cache.delete(key)
        except KeyNotFoundError:
            return False
        return True

    def delete_many(self, *keys: str) -> list[str]:
        delete_batch(self._cache, [*map(self._key, keys)])
        return list(keys)

    def has(self, key: str) -> bool:
        return has_key(self._cache, self._key(key))

    def clear(self) -> bool:
        """Delete the entries of this key prefix."""
        await_batch(self._cache)
        if callable(self.key_prefix):
            prefix = str(self.key_prefix())
            self._cache.invalidate(*(key for key in self._cache if key[0] == prefix))
        else:
            self._cache.clear()
        return True

    def inc(self, key: str, delta: Any = 1) -> Any:
        """Add to a counter atomically. An existing counter keeps its timeout."""
        return add_number(self._cache, self._key(key), delta, self._ttl(None))

    def dec(self, key: str, delta: Any = 1) -> Any:
        """Subtract from a counter atomically. An existing counter keeps its timeout."""
        return self.inc(key, -delta)
