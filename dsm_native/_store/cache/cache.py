"""`Cache`, the public class: a strong region whose values are loaded once, expire and are evicted.

`get`, `put`, `add` and `increment` are native. The methods here are built from native primitives.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Awaitable, Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, TypeVar, cast, overload

from dsm_native._base.validation import check_count, check_level, check_lock_timeout
from dsm_native._native.caches.cache import PRESENT
from dsm_native._native.parsing import Count, Duration, optional_timeout
from dsm_native._native.regions.mapping_arguments import iterate_pairs
from dsm_native._native.regions.prefixes import Prefix
from dsm_native._native.regions.reader import adopt_native_methods
from dsm_native._native.stalls import StalledError, call_step
from dsm_native._native.values.codec import copy_as_stored
from dsm_native._native.waiting import busy_lines
from dsm_native._store import attached
from dsm_native._store.cache.base import CacheBase
from dsm_native._store.cache.contents import BOUNDS, lookup
from dsm_native._store.cache.entry import CHANGE, Times, writers_of
from dsm_native._store.cache.loading import Request, obtain, obtain_async
from dsm_native._store.cache.settings import SizeLimit
from dsm_native._store.cache.storage import NO_VALUE, beside, from_function, from_function_async
from dsm_native._store.cache.writes import conflict, drop, forget, join, until_unchanged
from dsm_native._store.regions.applying import compute_value
from dsm_native._store.regions.region import (
    _MISSING,
    Key,
    Region,
    Value,
    check_write_timeout,
    write_each,
)
from dsm_native._store.regions.transaction import pause
from dsm_native._stored import stably_named
from dsm_native.exceptions import (
    DSMError,
    KeyNotFoundError,
    UsageError,
    ValueTypeError,
    VersionConflictError,
)

if TYPE_CHECKING:
    from dsm_native._store.sync.channels import Channel

T = TypeVar("T")


class CacheInfo(NamedTuple):
    """Statistics in the form that `functools.lru_cache` uses.

    Attributes:
        hits: Reads of this process that found an entry.
        misses: Reads of this process that found none.
        maxsize: The cache's `maxsize` or `max_bytes`, or None.
        currsize: Entries of all processes, including expired ones that still take space.
    """

    hits: int
    misses: int
    maxsize: int | None
    currsize: int


class _Items(ItemsView[Any, Any]):
    _mapping: CacheBase

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._read_pairs(self._mapping._stored_keys())


class _Values(ValuesView[Any]):
    _mapping: CacheBase

    def __iter__(self) -> Iterator[Any]:
        return (value for _key, value in _Items(self._mapping))

    def __contains__(self, value: object) -> bool:
        return any(found is value or found == value for found in self)


class Cache(CacheBase, Region[Key, Value]):
    """A mapping that all processes share and that may drop entries. See `Cluster.cache`.

    Reading a missing key calls the loader in one process while the others wait for its result. If
    that process is killed, another one loads at once. `in`, `len` and iteration load nothing. `len`
    visits every entry, and `cache_info` none. A value that is read is a private copy.
    """

    if TYPE_CHECKING:  # the types of the native and inherited methods

        @overload  # type: ignore[override]
        def get(self, key: Key, *, consistency: str | None = None) -> Value | None: ...
        @overload
        def get(self, key: Key, default: T, *, consistency: str | None = None) -> Value | T: ...
        def get(self, key: Key, default: Any = None, *, consistency: str | None = None) -> Any: ...
        def __getitem__(self, key: Key, /) -> Value: ...
        def __setitem__(self, key: Key, value: Value, /) -> None: ...
        def __iter__(self) -> Iterator[Key]: ...
        def put(
            self,
            key: Key,
            value: Value,
            *,
            ttl: Duration | None = None,
            if_version: Count | None = None,
            timeout: Duration | None = None,
            consistency: str | None = None,
        ) -> int: ...

    @property
    def ttl(self) -> float:
        """The default seconds until an entry expires, or `math.inf`."""
        return self._settings.ttl or math.inf

    # ---- reading --------------------------------------------------------------------------------

    async def get_async(
        self, key: Key, default: Any = None, *, consistency: str | None = None
    ) -> Value | Any:
        """Return the value of a key like `get`, without blocking the event loop while it loads.

        Args:
            key: The key of the entry.
            default: The result if neither the cache nor its backing store has the key.
            consistency: Validated, but every read of a cache is strong.
        """
        if consistency is not None:
            check_level(consistency)
        if not self._storage.loads:
            return self.get(key, default)
        value = self._cached(key)
        if value is NO_VALUE:
            value = await obtain_async(Request(self, key), partial(self._storage.load_async, key))
        return default if value is NO_VALUE else value

    def get_or_load(
        self, key: Key, load: Callable[[Key], Value], *, ttl: Duration | None = None
    ) -> Value:
        """Return the value of a key. If it is missing, one process calls `load` for all.

        Args:
            key: The key of the entry.
            load: Called with the key. It raises `KeyError(key)` if there is no such value.
            ttl: Seconds until a loaded value expires. Defaults to the cache's `ttl`.

        Raises:
            KeyNotFoundError: If `load` found no value. That result is cached too.
            Exception: Any other error of `load`. It is not cached.
        """
        value = self._get_or_call(key, from_function, (load, key), None, ttl)
        if value is NO_VALUE:
            raise KeyNotFoundError(key)
        return cast("Value", value)

    async def get_or_load_async(
        self, key: Key, load: Callable[[Key], Awaitable[Value]], *, ttl: Duration | None = None
    ) -> Value:
        """Return the value of a key like `get_or_load`, with a coroutine function as the loader.

        Args:
            key: The key of the entry.
            load: Awaited with the key. It raises `KeyError(key)` if there is no such value.
            ttl: Seconds until a loaded value expires. Defaults to the cache's `ttl`.

        Raises:
            KeyNotFoundError: If `load` found no value. That result is cached too.
        """
        value = self._cached(key)
        if value is NO_VALUE:
            call = partial(from_function_async, load, key)
            value = await obtain_async(Request(self, key, ttl), call)
            if value is NO_VALUE:
                raise KeyNotFoundError(key)
        return cast("Value", value)

    def get_many(
        self, keys: Iterable[Key], default: Any = None, *, consistency: str | None = None
    ) -> list[Value | Any]:
        """Return the values of many keys, in order, each as `get` returns it.

        A backing store with `load_many` gets one call for all missing keys that no other process
        is loading.

        Args:
            keys: The keys of the entries.
            default: The result for a key that has no value.
            consistency: Accepted as for `Region.get_many`.
        """
        return self._get_many(keys, default, consistency)

    def get_versioned(self, key: Key, *, consistency: str | None = None) -> tuple[Value, int]:
        """Return the value of a key and its version as of one instant. Loads as `get` does.

        Raises:
            KeyNotFoundError: If the key has no value.
        """
        check_level(consistency)
        value, version, _times = self._current(key)
        if value is NO_VALUE:
            raise KeyNotFoundError(key)
        return value, version

    async def _get_versioned_async(self, key: Key) -> tuple[Value, int]:
        if not self._storage.loads:
            return self.get_versioned(key)
        entry = self._entry(key)
        if not self._usable(entry) or self._has_expired(entry):
            return cast("tuple[Value, int]", await beside(self.get_versioned, key))
        if entry.value is NO_VALUE:
            raise KeyNotFoundError(key)
        return entry.value, entry.version

    def view(self, key: Key, *, consistency: str | None = None) -> Any:
        """Return a value in place, as `Region.view` does. A missing value is loaded first.

        The result is a private copy if the value is stale or being changed, or if the loaded value
        is not in the cache, for example because it exceeds the bound.

        Raises:
            KeyNotFoundError: If the key has no value.
        """
        check_level(consistency)
        value = self._view(key)
        if value is NO_VALUE:
            if self._loader is None or self._is_settled(key):
                value = self._view(key)  # another process may just have stored it
                if value is NO_VALUE:
                    value = self[key]
            else:
                value = self._load_for_view(key)
        return memoryview(value) if type(value) is bytes else value

    def _load_for_view(self, key: Key) -> Any:
        """Load a value, or wait for it. A caller that waits makes no private copy."""
        request = Request(self, key)
        request.in_place = True
        found = obtain(request, partial(self._storage.load, key))
        if found is NO_VALUE:
            raise KeyNotFoundError(key)
        return found if (stored := self._view(key)) is NO_VALUE else stored

    def remaining(self, key: Key) -> float | None:
        """Return the time until an entry expires. This loads nothing.

        Args:
            key: The key of the entry.

        Returns:
            A positive number of seconds, or None if the entry never expires.

        Raises:
            KeyNotFoundError: If the key is missing or has expired.
        """
        entry = self._entry(key)
        seconds = entry.expires - self._now()
        if entry.state != PRESENT or seconds <= 0:
            raise KeyNotFoundError(key)
        return None if seconds == math.inf else seconds

    def wait(
        self,
        key: Key,
        *,
        newer_than: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Value, int]:
        """Block until a key has a newer version, as `Region.wait` does. Expiry is a deletion."""
        if self._has_expired(self._entry(key)):
            newer_than = self._reclaim_for_wait(key, newer_than)
        return super().wait(key, newer_than=newer_than, timeout=timeout, consistency=consistency)

    async def wait_async(
        self,
        key: Key,
        *,
        newer_than: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Value, int]:
        """Wait for a change like `wait`, without blocking the event loop."""
        if self._has_expired(self._entry(key)):
            newer_than = await beside(self._reclaim_for_wait, key, newer_than)
        return await super().wait_async(
            key, newer_than=newer_than, timeout=timeout, consistency=consistency
        )

    def _reclaim_for_wait(self, key: Any, newer_than: Count | None) -> Count | None:
        """Remove an expired entry, whose version a wait would see. Returns its `newer_than`."""
        with contextlib.suppress(Exception):  # `parked` reports it, and the entry stays
            self._save_expired(key)
        entry = self._entry(key)
        if not self._has_expired(entry):
            return newer_than
        if not entry.dirty and not entry.holders:
            with contextlib.suppress(VersionConflictError):
                drop(self, key, entry)
        elif self._storage.loads:  # a wait for any version would load the key
            return newer_than
        return 0 if newer_than is None else newer_than

    def items(
        self, *, prefix: Prefix | None = None, consistency: str | None = None
    ) -> ItemsView[Key, Value]:
        """Return a view of the cached (key, value) pairs. Iterating over it loads nothing.

        Args:
            prefix: Select the keys as `keys` does, during this call.
            consistency: Validated, but every read of a cache is strong.

        Raises:
            UsageError: If `prefix` is not a `str`, `bytes` or tuple.
        """
        check_level(consistency)
        return _Items(self) if prefix is None else super().items(prefix=prefix)

    def values(self, *, consistency: str | None = None) -> ValuesView[Value]:
        """Return a view of the cached values. Iterating over it loads nothing."""
        check_level(consistency)
        return _Values(self)

    # ---- writing --------------------------------------------------------------------------------

    def _write(
        self, key: Any, value: Any, times: Times, if_version: Count | None, timeout: float | None
    ) -> int:
        """Store a value, or NO_VALUE, that is new to the backing store."""
        return self._store(key, value, times, if_version, timeout, self._writes_back)

    def _put_checked(
        self, key: Any, value: Any, ttl: float | None, if_version: int | None, timeout: float | None
    ) -> int:
        """Carry out a put that involves the backing store or holders."""
        times = self._times(ttl)
        if if_version and self._has_expired(self._entry(key)):
            raise conflict(key, if_version, 0)
        if if_version != 0:
            return self._write(key, value, times, if_version, timeout)

        def attempt() -> int | VersionConflictError:
            present, version, _times = self._current(key)  # an expired entry has a version too
            if present is not NO_VALUE:
                return conflict(key, 0, version)
            return self._write(key, value, times, version, timeout)

        result = until_unchanged(attempt)
        if isinstance(result, VersionConflictError):
            raise result
        return result

    def _add_checked(
        self, key: Any, delta: Any, create: bool, ttl: float | None, timeout: float | None
    ) -> int:
        """Add to a counter that involves the backing store or holders, or exceeds 64 bits."""
        if type(delta) is not int:
            raise ValueTypeError(f"cannot add a {type(delta).__name__} to {key!r}; pass an int")

        def attempt() -> int:
            value, version, times = self._current(key)
            if times is None:
                if not create:
                    raise KeyNotFoundError(key)
                value, times = 0, self._times(ttl)
            if type(value) is not int:
                raise ValueTypeError(
                    f"cannot add to {key!r} of cache {self.name!r}: its value is a "
                    f"{type(value).__name__}, not an int"
                )
            self._write(key, value + delta, times, version, timeout)
            return value + delta

        return until_unchanged(attempt)

    def put_if_absent(
        self,
        key: Key,
        value: Value,
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Store a value atomically, unless the key has one. An expired value counts as absent.

        Args:
            key: The key of the entry.
            value: The value to store.
            ttl: Seconds until the entry expires. Defaults to the cache's `ttl`.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.

        Returns:
            True if the key was absent, False if it keeps its value.
        """
        try:
            self.put(key, value, ttl=ttl, if_version=0, timeout=timeout)
        except VersionConflictError:
            return False
        return True

    def put_many(
        self,
        items: Mapping[Key, Value] | Iterable[tuple[Key, Value]],
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> None:
        """Store many values. Each put is atomic, but the whole is not.

        Args:
            items: A mapping, or an iterable of (key, value).
            ttl: Seconds until the entries expire. Defaults to the cache's `ttl`.
            timeout: Seconds to wait for locks in each put.
            consistency: Accepted as for `Region.put_many`.
        """
        check_level(consistency)
        stored = False
        try:
            for key, value in iterate_pairs(items):
                self.put(key, value, ttl=ttl, timeout=timeout)
                stored = True
        except DSMError as error:
            error._in_batch(stored)
            raise

    async def put_async(  # type: ignore[override]
        self,
        key: Key,
        value: Value,
        *,
        ttl: Duration | None = None,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Store a value like `put`, without blocking the event loop on the backing store.

        A wait for a stopped process also leaves the loop free.

        Args:
            key: The key of the entry.
            value: The value, which is copied.
            ttl: Seconds until the entry expires. Defaults to the cache's `ttl`.
            if_version: Store only if the entry has this version. 0 means that it must be absent.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted as for `Region.put`.

        Returns:
            The new version of the entry.

        Raises:
            VersionConflictError: If `if_version` does not match.
        """
        if timeout is not None:
            timeout = check_write_timeout(timeout)
        uses_store = self._storage.saves or (
            self._storage.loads and if_version == 0 and not self._is_settled(key)
        )
        if not uses_store:
            version = self._write_in_loop(
                key,
                timeout,
                lambda limit: self.put(
                    key,
                    value,
                    ttl=ttl,
                    if_version=if_version,
                    timeout=limit,
                    consistency=consistency,
                ),
            )
            if version is not None:
                return version
        options: dict[str, Any] = {"ttl": ttl, "if_version": if_version, "consistency": consistency}
        if not uses_store:
            return await self._put_in_thread(key, value, timeout, **options)
        # Other coroutines may reuse the value before the thread reads it.
        value = copy_as_stored(value, self.allow_pickle)
        put = partial(self.put, key, value, timeout=timeout, **options)
        return await self._write_beside(key, put, timeout, deletes=False)

    async def _write_beside(
        self, key: Any, write: Callable[[], int], timeout: float | None, deletes: bool
    ) -> int:
        from dsm_native._store.cache.coroutines import write_beside  # it imports asyncio

        limit = self._handle.lock_timeout if timeout is None else timeout
        return await write_beside(write, (self._handle, self._name_line(key)), deletes, limit)

    def _write_in_loop(
        self, key: Any, timeout: float | None, write: Callable[[float | None], int]
    ) -> int | None:
        """Return the result of a write, or None if a stopped process forces it into a thread."""
        if busy_lines and self._has_write_in_thread(key):
            return None
        try:
            return call_step(None, write, timeout)
        except StalledError:
            return None

    def apply(
        self,
        key: Key,
        function: Callable[[Value], Value],
        *,
        default: Any = _MISSING,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Value, int]:
        """Replace a value by `function(value)` atomically. Loads as `get` does.

        An entry that was stored or touched with its own `ttl` keeps its expiration time. Any other
        entry gets the cache's `ttl` again, as after a `put`.

        Args:
            key: The key of the entry.
            function: Computes the new value. It runs again if the entry changes meanwhile.
            default: The value to start from if the key is missing or has expired.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted as for `Region.apply`.

        Returns:
            The new value and its version.

        Raises:
            KeyNotFoundError: If the key has no value and no default is given.
            UsageError: If the function returns None for a mutable value. Nothing is changed.
        """
        check_level(consistency)
        if timeout is not None:
            timeout = check_lock_timeout(timeout, "timeout")
        for attempt in itertools.count():
            value, version, times = self._current(key)
            if times is None and default is _MISSING:
                raise KeyNotFoundError(key)
            result = compute_value(function, key, default if times is None else value)
            if times is not None and times[1] <= self._now():
                if not self._storage.loads:
                    continue
                times = None  # loading again would give the same value
            # The entries of older checkpoints do not record where their ttl came from.
            if times is None or not (times[2] or times[1] < self.ttl == math.inf):
                times = self._times()
            try:
                return result, self._write(key, result, times, version, timeout)
            except VersionConflictError:
                pause(attempt)
        raise AssertionError("unreachable")

    def touch(self, key: Key, ttl: Duration | None = None) -> bool:
        """Reset the expiration time of an entry.

        Args:
            key: The key of the entry.
            ttl: Seconds until the entry expires. Defaults to the cache's `ttl`.

        Returns:
            True if the entry was updated, False if it is missing or has expired.

        Raises:
            UsageError: If `ttl` is not a positive number.
        """

        def attempt() -> bool:
            times, entry = self._times(ttl), self._entry(key)
            if entry.state != PRESENT or not self._usable(entry):
                return False
            self._amend(key, entry, writers_of(entry), times=times)
            return True

        return until_unchanged(attempt)

    # ---- deleting -------------------------------------------------------------------------------

    def delete(
        self,
        key: Key,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Remove a value, from the backing store too. A running load of the key stores nothing.

        Args:
            key: The key of the entry.
            if_version: Delete only if the entry has this version.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted as for `Region.delete`.

        Returns:
            The version at which the value ended.

        Raises:
            KeyNotFoundError: If the key has no value.
            VersionConflictError: If `if_version` does not match.
            UsageError: If the cache has `save=` but no `delete=`.
        """
        if timeout is not None:
            timeout = check_lock_timeout(timeout, "timeout")
        check_level(consistency)
        if self._storage.saves and not self._storage.deletes:
            raise UsageError(
                f"cannot delete from cache {self.name!r}: it was given no delete=; use "
                f"invalidate({key!r}) to drop only the cached value"
            )
        if if_version is not None:
            return self._delete(key, check_count("if_version", if_version, 0, 1 << 44), timeout)
        self._cancel_load(key, timeout)
        return until_unchanged(partial(self._delete, key, None, timeout))

    def _delete(self, key: Any, if_version: Count | None, timeout: float | None) -> int:
        entry = self._entry(key)
        version = entry.version
        if not self._usable(entry) and self._storage.saves and self._storage.loads:
            # A caller with a version has asked the backing store, and a dirty value is newer.
            if not if_version and not entry.dirty:
                _value, version = self.get_versioned(key)
        elif not self._usable(entry) or entry.state != PRESENT:
            raise KeyNotFoundError(key)
        wanted = version if if_version is None else if_version
        if self._storage.saves:
            return self._write(key, NO_VALUE, self._times(), wanted, timeout)
        version = self._drop(key, wanted, timeout)
        self._notify("invalidate", key)
        return version

    async def delete_async(
        self,
        key: Key,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Remove a value like `delete`, without blocking the event loop on the backing store.

        A wait for a stopped process also leaves the loop free.

        Args:
            key: The key of the entry.
            if_version: Delete only if the entry has this version.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted as for `Region.delete`.

        Returns:
            The version at which the value ended.

        Raises:
            KeyNotFoundError: If the key has no value.
            VersionConflictError: If `if_version` does not match.
            UsageError: If the cache has `save=` but no `delete=`.
        """
        limit = None if timeout is None else check_lock_timeout(timeout, "timeout")

        def delete(seconds: float | None) -> int:
            return self.delete(key, if_version=if_version, timeout=seconds, consistency=consistency)

        if self._storage.saves:
            return await self._write_beside(key, partial(delete, limit), limit, deletes=True)
        if (version := self._write_in_loop(key, limit, delete)) is not None:
            return version
        return await self._get_threads().run(delete, limit, self._name_line(key))

    def pop(self, key: Key, *default: Any, **options: Any) -> Value | Any:
        """Remove a key and return its value, as `Region.pop` does. See also `delete`."""
        self._cancel_load(key)
        return super().pop(key, *default, **options)

    def _cancel_load(self, key: Any, timeout: float | None = None) -> None:
        """Drop an entry that has no value: a placeholder, or the note that there is none."""

        def attempt() -> None:
            entry = self._entry(key)
            has_value = entry.state == PRESENT and self._usable(entry)
            if entry.version and not has_value and not writers_of(entry):
                drop(self, key, entry, timeout)

        if not self._storage.saves:  # otherwise the backing store changes only through the cache
            until_unchanged(attempt)

    def invalidate(self, *keys: Key) -> None:
        """Drop cached values, so that the next read loads them again.

        A running load of these keys stores nothing, because it may have read the old data. Values
        that are not written back yet stay.

        Args:
            *keys: The keys to drop. Missing ones are ignored.
        """
        write_each(keys, self._invalidate_key)

    def _invalidate_key(self, key: Key) -> None:
        forget(self, key)

    def clear(self, *, prefix: Prefix | None = None) -> None:
        """Invalidate every key that is present throughout the call.

        Args:
            prefix: Invalidate only the keys that start with this `str`, `bytes` or tuple.

        Raises:
            UsageError: If `prefix` has another type. Nothing is invalidated.
        """
        write_each(self._stored_keys(prefix), self._invalidate_key)
        self._prune_copies()

    @contextlib.contextmanager
    def changing(self, *keys: Key) -> Iterator[None]:
        """Guard a direct change of the backing store, and invalidate the keys when the block ends.

        ::

            with users.changing(7):
                database.commit()

        Meanwhile, other callers read the old value or load for themselves, and nothing that they
        load is stored. The block waits for no other caller. If its process is killed, the keys are
        invalidated too.

        Args:
            *keys: The keys whose data changes.

        Raises:
            UsageError: If the cache writes back.
        """
        holder = self._holder(CHANGE)
        held = [(key, holder) for key in keys]
        try:
            try:
                for key in keys:
                    join(self, key, holder)
                yield
            finally:
                for key in keys:
                    forget(self, key, holder)
                held = []
        finally:
            self._abandoned.extend(held)  # after a timeout or an interrupt
            self._release_abandoned()

    # ---- messages, write-back and statistics ----------------------------------------------------

    def messages(self) -> Channel:
        """Return a reader that gets a `CacheMessage` for each later change by any process.

        Reads are correct without messages. Use them for data that you derive from cached values. A
        message follows its change, so a writer that is killed in between sends none. Expiry and
        eviction send none either.
        """
        return self._notifier.reader()

    def broadcast(self, message: Any) -> None:
        """Send an object to all readers of `messages`, in order with this process's changes.

        Args:
            message: Any object that can be pickled.
        """
        self._notifier.send("broadcast", message)

    def flush(self, timeout: Duration | None = None) -> dict[Key, str]:
        """Save all dirty entries of a write-back cache now. Other caches have none.

        Blocks while another process saves, and while the backing store works.

        Args:
            timeout: Seconds after which no further save is started. Defaults to no limit.

        Returns:
            The keys that other calls have changed meanwhile and that are unsaved, with the reasons.

        Raises:
            DSMError: If the backing store refuses a value. Its error is the cause. The other values
                are saved, and the refused ones stay in the cache and are retried.
            WaitTimeoutError: If values are unsaved after the timeout. They are saved later.
        """
        optional_timeout(timeout)
        return {}

    def parked(self) -> dict[Key, str]:
        """Return the keys that the backing store has refused repeatedly, each with its error.

        A write-back cache keeps retrying them at long intervals, and `flush` retries them at once.
        """
        return {}

    def cache_info(self) -> CacheInfo:
        """Return this process's hits and misses, and the cache's bound and number of entries."""
        bound = lookup(self._handle, BOUNDS, self.name)
        limit = SizeLimit(*bound).limit if bound else None
        return CacheInfo(self._hits, self._misses, limit, self._stored_count())

    def transaction(self, *, timeout: Duration | None = None) -> NoReturn:
        """Raise UsageError. A cache has no transactions, because it may drop any entry."""
        raise UsageError(
            f"cache {self.name!r} has no transactions, because it may drop values at any time; "
            "keep values that must change together in a region"
        )

    def _close(self) -> None:
        """Stop background work before the cluster is left."""
        self._maintenance.stop()
        self._notifier.stop()

    def __repr__(self) -> str:
        return f"<Cache {self.name!r} of cluster {self._handle.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        self._storage.check_sendable()
        return reattach_cache, (self._handle.name, self.name, self._settings._asdict())


@stably_named
def reattach_cache(cluster: str, name: str, settings: dict[str, Any]) -> Any:
    """Open a cache from its pickle. Checkpoints contain the path of this function."""
    return attached.keep(attached.reattach(cluster)).cache(name, **settings)


adopt_native_methods(Cache, "get", "put", "add")
