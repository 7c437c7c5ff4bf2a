"""A storage for the `limits` package, and so for Flask-Limiter and SlowAPI.

Importing this module registers the schemes "dsm" and "async+dsm"::

    import dsm_native.limits

    Limiter(get_remote_address, storage_uri="dsm://shop?max_bytes=64M")

Every hit is one atomic change of one cache entry, so no limit is exceeded and no lock is held.
"""

from __future__ import annotations

import bisect
import math
import re
import time
from array import array
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from limits import storage
from limits.aio import storage as async_storage
from limits.errors import ConfigurationError
from limits.storage.base import TimestampedSlidingWindow

from dsm_native._base.validation import check_name, redact
from dsm_native._cluster.adapters import (
    CacheOfFramework,
    cache_name,
    open_cache_of,
    require_cluster,
)
from dsm_native._native.caches.cache import PRESENT
from dsm_native._native.stalls import StalledError, call_step
from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.writes import until_unchanged
from dsm_native._store.regions.steps import run_step
from dsm_native.exceptions import DSMError, UsageError

_EXPIRED_S = 1e-9  # for an expiry that is not positive
_CONSTANTS = {"none": None, "true": True, "false": False}
_HITS = "hits"  # with a key: the entry that holds the times of a moving window, oldest first


def _parse_option(text: str) -> Any:
    if text.lower() in _CONSTANTS:
        return _CONSTANTS[text.lower()]
    if re.fullmatch(r"\d*\.\d+", text):
        return float(text)
    return int(text) if text.isdecimal() else text


class Storage(
    storage.Storage,
    storage.MovingWindowSupport,
    storage.SlidingWindowCounterSupport,
    TimestampedSlidingWindow,
):
    """Rate limits that all workers of a host share, with all three strategies of `limits`.

    Args:
        uri: "dsm://NAME", where NAME is the cluster's name. A query may hold the options.
        wrap_exceptions: Whether errors are raised as `limits.errors.StorageError`.
        **options: `key_prefix`, which selects a separate cache, and keywords of `dsm_native.open`
            and `Cluster.cache`.

    Raises:
        limits.errors.ConfigurationError: If the URI does not name a cluster.
    """

    STORAGE_SCHEME = ["dsm"]

    def __init__(
        self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        parts = urlsplit(uri or "dsm://")
        name, setting = parts.netloc + parts.path.rstrip("/"), f'the URI "{parts.scheme}://{{}}"'
        try:
            self._cluster = check_name(require_cluster(name, __name__, setting, "limits"))
        except UsageError as error:
            raise ConfigurationError(
                f"cannot use the storage {redact(str(uri))!r}: {error}"
            ) from error
        query = dict(parse_qsl(parts.query))
        self._prefix = str(options.pop("key_prefix", query.pop("key_prefix", "")))
        self._options = {key: _parse_option(value) for key, value in query.items()} | options

    @CacheOfFramework
    def _cache(self) -> Cache[Any, Any]:
        is_bounded = any(self._options.get(key) is not None for key in ("max_bytes", "maxsize"))
        options = {"evict": is_bounded} | self._options  # an eviction would reset a limit
        return open_cache_of(self._cluster, cache_name("limits", self._prefix), options)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` applies to."""
        return DSMError

    def _read(self, key: Any, default: Any) -> tuple[Any, int]:
        """Return the value and the version by which to replace it."""
        cache = self._cache
        entry = cache._entry(key)
        if entry.state != PRESENT or not cache._usable(entry):
            return default, 0
        cache._count_hit(entry)  # so that a client at its limit is the last to be evicted
        return entry.value, entry.version

    def incr(self, key: str, expiry: float, amount: int = 1, elastic_expiry: bool = False) -> int:
        """Add to a counter and return it. A new counter expires after `expiry` seconds.

        With `elastic_expiry`, which only limits 4 passes, every hit restarts that time.
        """
        ttl = max(expiry, _EXPIRED_S)
        if not elastic_expiry:
            return self._cache.add(key, amount, ttl=ttl)

        def attempt() -> int:
            count, version = self._read(key, 0)
            self._cache.put(key, count + amount, ttl=ttl, if_version=version)
            return int(count + amount)

        return until_unchanged(attempt)

    def get(self, key: str) -> int:
        """Return a counter, or 0."""
        return int(self._cache.get(key, 0))

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which a counter expires, or the present time if there is none."""
        cache = self._cache
        times = cache._current(key)[2]
        return time.time() + (0.0 if times is None else times[1] - cache._now())

    def check(self) -> bool:
        """Return whether the cluster can be used."""
        try:
            self._cache.get("")
        except DSMError:
            return False
        return True

    def reset(self) -> int:
        """Delete all limits, and return their number."""
        count = len(self._cache)
        self._cache.clear()
        return count

    def clear(self, key: str) -> None:
        """Delete the fixed or moving window of a key."""
        self._cache.invalidate(key, (_HITS, key))

    def _recent_hits(self, key: str, expiry: float) -> tuple[array[float], int, float]:
        packed, version = self._read((_HITS, key), b"")
        hits, now = array("d", packed), time.time()
        return hits[bisect.bisect_right(hits, now - expiry) :], version, now

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record `amount` hits in a moving window, unless they would exceed the limit."""

        def attempt() -> bool:
            hits, version, now = self._recent_hits(key, expiry)
            if len(hits) + amount > limit:
                return False
            hits.extend([max([now, *hits[-1:]])] * amount)  # sorted even if the clock is set back
            ttl = max(expiry, _EXPIRED_S)
            self._cache.put((_HITS, key), hits.tobytes(), ttl=ttl, if_version=version)
            return True

        return until_unchanged(attempt)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the Unix time of the oldest hit in a moving window, and the number of hits."""
        hits, _version, now = self._recent_hits(key, expiry)
        return hits[0] if hits else now, len(hits)

    def _sliding_window(
        self, key: str, expiry: int
    ) -> tuple[tuple[int, float, int, float], str, int]:
        now = time.time()
        previous_key, current_key = self.sliding_window_keys(key, expiry, now)
        current, version = self._read(current_key, 0)
        previous, left = self.get(previous_key), expiry - now % expiry
        return (previous, left if previous else 0.0, current, left + expiry), current_key, version

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        """Count `amount` hits in a sliding window, unless they would exceed the limit."""

        def attempt() -> bool:
            (previous, overlap, current, ttl), name, version = self._sliding_window(key, expiry)
            if math.floor(previous * overlap / expiry + current) + amount > limit:
                return False
            self._cache.put(name, current + amount, ttl=ttl, if_version=version)
            return True

        return until_unchanged(attempt)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count and the seconds left of the previous window, then of the current one."""
        return self._sliding_window(key, expiry)[0]

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Delete the sliding window of a key."""
        self._cache.invalidate(*self.sliding_window_keys(key, expiry, time.time()))


class AsyncStorage(
    async_storage.Storage,
    async_storage.MovingWindowSupport,
    async_storage.SlidingWindowCounterSupport,
    TimestampedSlidingWindow,
):
    """The storage for `limits.aio`, at "async+dsm://NAME". It has the arguments of `Storage`.

    Its calls run in the event loop. Other tasks run only while one waits for a stopped process.
    """

    STORAGE_SCHEME = ["async+dsm"]

    def __init__(
        self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._storage = Storage(uri, **options)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` applies to."""
        return DSMError

    async def incr(
        self, key: str, expiry: int, amount: int = 1, elastic_expiry: bool = False
    ) -> int:
        step = self._storage.incr
        try:
            return call_step(self, step, key, expiry, amount, elastic_expiry)
        except StalledError:
            return await run_step(self, step, key, expiry, amount, elastic_expiry)

    async def get(self, key: str) -> int:
        return self._storage.get(key)

    async def get_expiry(self, key: str) -> float:
        return self._storage.get_expiry(key)

    async def check(self) -> bool:
        return self._storage.check()

    async def reset(self) -> int:
        return await run_step(self, self._storage.reset)

    async def clear(self, key: str) -> None:
        await run_step(self, self._storage.clear, key)

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await run_step(self, self._storage.acquire_entry, key, limit, expiry, amount)

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return self._storage.get_moving_window(key, limit, expiry)

    async def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        return await run_step(
            self, self._storage.acquire_sliding_window_entry, key, limit, expiry, amount
        )

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return self._storage.get_sliding_window(key, expiry)

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await run_step(self, self._storage.clear_sliding_window, key, expiry)
