"""A Django cache backend in shared memory, which all workers of a host share.

::

    CACHES = {
        "default": {
            "BACKEND": "dsm_native.django.Cache",
            "LOCATION": "shop",  # the cluster's name
            "OPTIONS": {"max_bytes": "256M"},
        }
    }

OPTIONS takes `MAX_ENTRIES` and the keywords of `dsm_native.open` and `Cluster.cache`.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from dsm_native._cluster.adapters import (
    CacheOfFramework,
    Origin,
    cache_name,
    cluster_name,
    open_cache_of,
    record_timeout,
    require_cluster,
    seconds_left,
)
from dsm_native._native.parsing import parse_count, parse_seconds
from dsm_native._native.stalls import StalledError, call_plainly, call_step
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
from dsm_native._store.cache.settings import parse_bytes
from dsm_native._store.cache.storage import NO_VALUE
from dsm_native._store.regions.steps import run_step
from dsm_native.exceptions import KeyNotFoundError, VersionConflictError

# Options of Django's own backends and of django-redis that have no meaning in shared memory.
_IGNORED_OPTIONS = frozenset({
    "cull_frequency", "db", "pool_class", "parser_class", "serializer", "username", "password",
    "max_connections", "socket_timeout", "socket_connect_timeout", "retry_on_timeout",
    "health_check_interval", "client_class", "connection_pool_kwargs", "ignore_exceptions",
    "compressor", "no_delay", "ignore_exc", "max_pool_size", "use_pooling", "binary", "behaviors",
    "ssl", "ssl_cert_reqs", "ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_check_hostname",
    "socket_keepalive", "socket_keepalive_options", "retry", "retry_on_error", "client_name",
    "protocol", "pickle_version", "connection_pool_class", "connection_factory", "sentinels",
    "sentinel_kwargs", "redis_client_class", "redis_client_kwargs", "close_connection",
    "allow_unicode_keys", "default_noreply", "serde", "connect_timeout", "timeout",
    "retry_attempts", "retry_timeout", "dead_timeout",
})  # fmt: skip


def _cluster_of(location: Any) -> str:
    """Return the cluster of a LOCATION, or "" if there is none."""
    if isinstance(location, list | tuple):
        location = ",".join(map(str, location))
    return cluster_name(str(location)) if location else ""


def _options_of(params: Mapping[str, Any]) -> dict[str, Any]:
    given = params.get("OPTIONS") or {}
    options = {key: given[key] for key in given if key.lower() not in _IGNORED_OPTIONS}
    max_entries = params.get("max_entries", options.pop("MAX_ENTRIES", None))
    if isinstance(max_entries, str) and max_entries.strip().isdecimal():  # from the environment
        max_entries = int(max_entries)
    if max_entries is not None:
        options["maxsize"] = parse_count("MAX_ENTRIES", max_entries)
    return options


def _settings_of(params: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of an alias's entry that Django passes to the backend."""
    return {key: params[key] for key in params if key not in ("BACKEND", "LOCATION")}


def _bound_of(params: Mapping[str, Any]) -> tuple[Any, ...]:
    options = _options_of(params)
    size = options.get("max_bytes")
    return options.get("maxsize"), None if size is None else parse_bytes(size)


def _aliases_of(cluster: str) -> dict[str, Mapping[str, Any]]:
    """Return the aliases that use this backend and that cluster, with "default" first."""
    from django.utils.module_loading import import_string

    aliases = settings.CACHES if settings.configured else {}
    return {
        alias: aliases[alias]
        for alias in sorted(aliases, key=lambda alias: (alias != "default", alias))
        if _cluster_of(aliases[alias].get("LOCATION")) == cluster
        and issubclass(import_string(aliases[alias]["BACKEND"]), Cache)
    }


def _origin_of(params: Mapping[str, Any], aliases: Mapping[str, Mapping[str, Any]]) -> Origin:
    """Choose the cache of an alias.

    The bound is not part of the name, so a deploy can change it and keep the entries. If aliases
    differ only in their bounds, all but the first have the alias in the name.
    """
    prefix = str(params.get("KEY_PREFIX", ""))
    first_with_bound: dict[tuple[Any, ...], str] = {}
    for alias, other in aliases.items():
        if str(other.get("KEY_PREFIX", "")) == prefix:
            first_with_bound.setdefault(_bound_of(other), alias)
    names = [cache_name("django", prefix)] + ["django"] * bool(prefix)
    if _bound_of(params) in list(first_with_bound)[1:]:
        names.insert(0, cache_name(f"django@{first_with_bound[_bound_of(params)]}"[:32], prefix))
    return Origin(names[0], tuple(names[1:]), "" if params.get("KEY_FUNCTION") else f"{prefix}:")


def _inline(original: Callable[..., Any], writes: bool = True) -> Callable[..., Awaitable[Any]]:
    """Build the async form of a method that needs no thread, unless there is a backing store."""
    method = original.__name__

    async def call(self: Cache, *arguments: Any, **keywords: Any) -> Any:
        function, cache = getattr(self, method), self._cache
        storage, line = cache._storage, id(cache) if writes else None
        if storage.loads or storage.saves:
            return await sync_to_async(function)(*arguments, **keywords)
        if getattr(function, "__func__", None) is not original:  # an override must run only once
            return function(*arguments, **keywords)
        step = partial(function, **keywords) if keywords else function
        try:
            return call_step(line, step, *arguments)
        except StalledError:
            return await run_step(line, step, *arguments)

    call.__name__, call.__doc__ = f"a{method}", f"Await `{method}`."
    return call


def _in_thread(method: str) -> Callable[..., Awaitable[Any]]:
    """Build the async form of a method that may wait, or that pickles. Pickling runs a QuerySet."""

    async def call(self: Cache, *arguments: Any, **keywords: Any) -> Any:
        return await sync_to_async(getattr(self, method))(*arguments, **keywords)

    call.__name__, call.__doc__ = f"a{method}", f"Await `{method}`."
    return call


class Cache(BaseCache):  # type: ignore[misc]
    """The cache backend. Django's documentation describes its methods.

    Aliases with the same LOCATION, KEY_PREFIX and bound share their entries. Other aliases have
    separate caches, which evict and clear independently.

    Args:
        location: The cluster's name. Any other string, such as a URL or a path, is mapped to one.
        params: The alias's entry in `CACHES`.

    Raises:
        UsageError: If the alias has no LOCATION.
    """

    def __init__(self, location: Any, params: dict[str, Any]) -> None:
        super().__init__({**params, "OPTIONS": params.get("OPTIONS") or {}})
        setting = '"LOCATION": "{}" in CACHES'
        self._cluster = require_cluster(_cluster_of(location), __name__, setting, "django")
        self._params = params

    @CacheOfFramework
    def _cache(self) -> SharedCache[str, Any]:
        cluster = self._cluster
        aliases = _aliases_of(cluster)
        # All aliases are prepared together, so that none inherits what another stores later.
        origins = [_origin_of(params, aliases) for params in (self._params, *aliases.values())]
        cache = open_cache_of(cluster, origins[0].cache, _options_of(self._params), origins)
        # Aliases that share a cache may have different timeouts, so each has its own record.
        own = [
            name for name in aliases if _settings_of(aliases[name]) == _settings_of(self._params)
        ]
        for setting in [f"the TIMEOUT for alias {name!r}" for name in own] or ["the TIMEOUT"]:
            record_timeout(cache, setting, self._ttl(DEFAULT_TIMEOUT))
        return cache

    def _ttl(self, timeout: Any) -> float:
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        if type(timeout) is str and timeout.isdecimal():  # the Redis backend accepts this
            timeout = int(timeout)
        return math.inf if timeout is None else parse_seconds("timeout", timeout)

    def add(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> bool:
        """Store a value unless the key has one. Returns False too if the value is too large."""
        key, ttl = self.make_and_validate_key(key, version=version), self._ttl(timeout)
        if ttl <= 0:
            return not has_key(self._cache, key)
        return add_entry(self._cache, key, value, ttl)

    def get(self, key: str, default: Any = None, version: Any = None) -> Any:
        return read_key(self._cache, self.make_and_validate_key(key, version=version), default)

    def set(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> None:
        key, ttl = self.make_and_validate_key(key, version=version), self._ttl(timeout)
        cache = self._cache
        await_batch(cache, key)
        if ttl <= 0:
            cache.invalidate(key)
        else:
            cache.put(key, value, ttl=ttl)

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: Any = None) -> bool:
        if self._ttl(timeout) <= 0:
            return call_plainly(partial(self.delete, key, version=version))  # it may be overridden
        key = self.make_and_validate_key(key, version=version)
        await_batch(self._cache, key)
        return self._cache.touch(key, self._ttl(timeout))

    def delete(self, key: str, version: Any = None) -> bool:
        key = self.make_and_validate_key(key, version=version)
        await_batch(self._cache, key)
        try:
            self._cache.delete(key)
        except KeyNotFoundError:
            return False
        return True

    def has_key(self, key: str, version: Any = None) -> bool:
        return has_key(self._cache, self.make_and_validate_key(key, version=version))

    def incr(self, key: str, delta: Any = 1, version: Any = None) -> Any:
        """Add to an existing number atomically. The number keeps its timeout."""
        if type(delta) is str and delta.removeprefix("-").isdecimal():  # Redis accepts this
            delta = int(delta)
        try:
            return add_number(self._cache, self.make_and_validate_key(key, version=version), delta)
        except KeyNotFoundError:
            raise ValueError(f"Key '{key}' not found") from None

    def incr_version(self, key: str, delta: int = 1, version: Any = None) -> int:
        """Move a value to another version of its key. The value keeps its timeout."""
        version = self.version if version is None else version
        source = self.make_and_validate_key(key, version=version)
        target = self.make_and_validate_key(key, version=version + delta)
        cache = self._cache
        await_batch(cache)
        while True:
            value, stored_version, times = cache._current(source)
            if times is None:
                raise ValueError(f"Key '{key}' not found")
            try:
                if target != source:
                    cache.delete(source, if_version=stored_version)  # one concurrent caller wins
                    cache.put(target, value, ttl=seconds_left(cache, times[1]))
            except (VersionConflictError, KeyNotFoundError):
                continue
            return int(version + delta)

    def get_or_set(
        self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> Any:
        """Return the value, or store `default`. One process calls a callable for all that miss."""
        ttl = self._ttl(timeout)
        if not callable(default) or ttl <= 0:
            return super().get_or_set(key, default, timeout, version)
        key, cache, computed = self.make_and_validate_key(key, version=version), self._cache, []

        def compute() -> Any:
            computed.append(True)
            return default()

        await_batch(cache, key)
        value = cache._get_or_call(key, compute, (), None, ttl)
        await_batch(cache, key)
        if value is NO_VALUE:  # the backing store has no such key
            value = compute()
        if computed and (stored := cache._cached(key)) is not NO_VALUE:
            return stored  # a `set` during the call wins
        return value

    def get_many(self, keys: Iterable[str], version: Any = None) -> dict[str, Any]:
        """Return the values of those keys that have one, as of one instant."""
        names = {self.make_and_validate_key(key, version=version): key for key in keys}
        return {names[key]: value for key, value in read_batch(self._cache, [*names]).items()}

    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> list[str]:
        """Store many values atomically. A bad key or value stores nothing.

        Returns:
            The keys whose values are too large to be cached.
        """
        names = {self.make_and_validate_key(key, version=version): key for key in data}
        cache, ttl = self._cache, self._ttl(timeout)
        if ttl <= 0:
            delete_batch(cache, names)
            return []
        items = {name: data[key] for name, key in names.items()}
        return [names[name] for name in put_batch(cache, items, ttl)]

    def delete_many(self, keys: Iterable[str], version: Any = None) -> None:
        """Delete many keys atomically."""
        keys = list(keys)
        names = [self.make_and_validate_key(key, version=version) for key in keys]
        if self._cache._storage.saves:
            super().delete_many(keys, version=version)
        else:
            delete_batch(self._cache, names)

    def clear(self) -> bool:
        """Delete the entries of this alias and of the aliases that share its cache."""
        await_batch(self._cache)
        self._cache.clear()
        return True

    # Django builds several of these from separate reads and writes, which is not atomic.
    aget = _inline(get, writes=False)
    ahas_key = _inline(has_key, writes=False)
    atouch = _inline(touch)
    adelete = _inline(delete)
    aincr = _inline(incr)
    aincr_version = _in_thread("incr_version")
    aget_or_set = _in_thread("get_or_set")
    aget_many = _in_thread("get_many")
    aset_many = _in_thread("set_many")
    adelete_many = _in_thread("delete_many")
