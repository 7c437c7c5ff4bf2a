"""What regions of every kind have in common: a mapping of keys to objects for many processes.

It is built from a few operations that each kind brings (`kinds.py` chooses). Every
method may be called from any process and thread at once.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import (
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    ValuesView,
)
from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import check_level
from dsm_native._native.region import RegionCore
from dsm_native.attached import reattach_region
from dsm_native.exceptions import KeyNotFoundError, VersionConflictError
from dsm_native.regions.transaction import RETRIES, Result, Transaction, pause, transact

if TYPE_CHECKING:
    from dsm_native._native.handle import Handle
    from dsm_native.regions.key_lock import KeyLock

BATCH = 16  # objects that an iteration over items reads at once
_MISSING = object()


class _Items(ItemsView):  # type: ignore[type-arg]
    """Pairs of keys and values; a key that is deleted meanwhile is left out."""

    _mapping: Region

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        region = self._mapping
        left = iter(region)
        while keys := list(itertools.islice(left, BATCH)):
            for key, value in zip(keys, region.get_many(keys, _MISSING), strict=True):
                if value is not _MISSING:
                    yield key, value


class _Values(ValuesView):  # type: ignore[type-arg]
    _mapping: Region

    def __contains__(self, value: object) -> bool:
        return any(found is value or found == value for found in self)

    def __iter__(self) -> Iterator[Any]:
        for _key, value in self._mapping.items():
            yield value


class Region(MutableMapping[Any, Any]):
    """Objects under keys, which all processes of a cluster read and change. See `Cluster.region`.

    Keys: `str`, `bytes`, numbers, `None`, members of enums, dates, `UUID`s and tuples of them.
    Values: anything; `None`, `bool`, `int`, `float`, `str`, `bytes` and numpy arrays travel without
    pickle. A value read is a private copy; changing it changes nothing until it is put again.
    `view` shows data frames, arrays and bytes in place.
    """

    __slots__ = ()

    if TYPE_CHECKING:  # what each kind of region brings, as a rule from its native type

        @property
        def handle(self) -> Handle: ...
        @property
        def name(self) -> str: ...
        @property
        def index(self) -> int: ...
        @property
        def number(self) -> int: ...
        @property
        def replication_factor(self) -> int: ...
        @property
        def allow_pickle(self) -> bool: ...
        def get(self, key: Any, default: Any = None, *, consistency: str | None = None) -> Any: ...
        def get_versioned(self, key: Any, *, consistency: str | None = None) -> tuple[Any, int]: ...
        def get_many(
            self, keys: Iterable[Any], default: Any = None, *, consistency: str | None = None
        ) -> list[Any]: ...
        def put(
            self,
            key: Any,
            value: Any,
            *,
            if_version: int | None = None,
            timeout: float | None = None,
            consistency: str | None = None,
        ) -> int: ...
        def put_many(
            self,
            items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
            *,
            timeout: float | None = None,
            consistency: str | None = None,
        ) -> None: ...
        def delete(
            self,
            key: Any,
            *,
            if_version: int | None = None,
            timeout: float | None = None,
            consistency: str | None = None,
        ) -> int: ...
        def add(
            self,
            key: Any,
            difference: int = 1,
            *,
            timeout: float | None = None,
            consistency: str | None = None,
        ) -> int: ...
        def view(self, key: Any, *, consistency: str | None = None) -> Any: ...

    def _at_level(self, consistency: str) -> Region:
        """What to read from now on, so that it is no older than a read at that level."""
        self.get_many((), consistency=consistency)
        return self

    def keys(self, *, consistency: str | None = None) -> KeysView[Any]:
        """A view of the keys; with `consistency`, no older than such a `get` at this call."""
        return KeysView(self) if consistency is None else self._at_level(consistency).keys()

    def items(self, *, consistency: str | None = None) -> ItemsView[Any, Any]:
        """A view of (key, value); each value as of when it is reached. See `keys`."""
        return _Items(self) if consistency is None else self._at_level(consistency).items()

    def values(self, *, consistency: str | None = None) -> ValuesView[Any]:
        """A view of the values, each as of when it is reached. See `keys`."""
        return _Values(self) if consistency is None else self._at_level(consistency).values()

    def pop(self, key: Any, default: Any = _MISSING, *, consistency: str | None = None) -> Any:
        """Removes the key and returns its value, atomically; `default`, or KeyNotFoundError."""
        while True:
            try:
                value, version = self.get_versioned(key, consistency=consistency)
                self.delete(key, if_version=version, consistency=consistency)
                return value
            except VersionConflictError:
                continue
            except KeyNotFoundError:
                if default is _MISSING:
                    raise
                return default

    def popitem(self) -> tuple[Any, Any]:
        """Removes and returns some (key, value); KeyError if the region is empty."""
        for key in self:
            with contextlib.suppress(KeyNotFoundError):  # another has taken it
                return key, self.pop(key)
        raise KeyNotFoundError("popitem(): region is empty") from None

    def setdefault(self, key: Any, default: Any = None, *, consistency: str | None = None) -> Any:
        """The value of the key; if it is absent, stores and returns `default`. Atomic."""
        while True:
            value = self.get(key, _MISSING, consistency=consistency)
            if value is not _MISSING:
                return value
            try:
                self.put(key, default, if_version=0, consistency=consistency)
            except VersionConflictError:
                continue
            return default

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Stores all items; each is atomic, the whole is not."""
        if hasattr(other, "keys") and not hasattr(other, "items"):
            other = [(key, other[key]) for key in other.keys()]  # noqa: SIM118
        self.put_many(other)
        if more:
            self.put_many(more)

    def clear(self) -> None:
        """Removes every key that is present throughout the call."""
        for key in self:
            with contextlib.suppress(KeyNotFoundError):
                self.delete(key)

    def transaction(self, *, timeout: float | None = None) -> Transaction:
        """A transaction over keys of this region, and of others by its `region(other)`.

            with accounts.transaction() as tx:
                tx["alice"] -= 10
                tx["bob"] += 10

        Strictly serialisable. Leaving the block commits: TransactionAbortedError if another process
        changed something that was read (`transact` tries again), LockTimeoutError after `timeout`
        seconds (default: the cluster's lock_timeout). It belongs to the thread that made it.
        """
        return Transaction(self, timeout)

    def transact(
        self,
        function: Callable[[Transaction], Result],
        *,
        retries: int = RETRIES,
        timeout: float | None = None,
    ) -> Result:
        """Runs function(transaction), commits, and returns what it returned.

        If something that it read is changed by another process meanwhile, it runs again, up to
        `retries` times and, if `timeout` is given, for so many seconds, with growing random pauses;
        then TransactionAbortedError. So it should have no other effects than through the
        transaction.
        """
        return transact(self, function, retries, timeout, type(self).transaction)

    def apply(
        self,
        key: Any,
        function: Callable[[Any], Any],
        *,
        default: Any = _MISSING,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Replaces the value by function(value), atomically; returns the new value and its version.

        The function runs without any lock, and again if another process changed the object
        meanwhile: it should have no effects. An absent key counts as `default`, or raises
        KeyNotFoundError. `timeout`: for the store, as for put().
        """
        for attempt in itertools.count():
            try:
                value, version = self.get_versioned(key, consistency=consistency)
            except KeyNotFoundError:
                if default is _MISSING:
                    raise
                value, version = default, 0
            result = function(value)
            try:
                return result, self.put(
                    key, result, if_version=version, timeout=timeout, consistency=consistency
                )
            except VersionConflictError:
                pause(attempt)
        raise AssertionError("unreachable")

    def wait(
        self,
        key: Any,
        *,
        newer_than: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Blocks until the key has a version above `newer_than`; returns (value, version).

        newer_than=0 waits until there is an object; None (default) for the next change from now on.
        A deletion counts as a change: (None, 0) is returned at once for an absent key, unless
        newer_than is 0. Changes in between may be missed, the latest never. Woken by the writer, of
        whatever process, or by who repairs its change; nothing is polled. WaitTimeoutError after
        `timeout` seconds, ClosedError when the cluster stops; Ctrl-C works. With `consistency` it
        looks at the key as such a `get` does, and may block and fail as that.
        """
        from dsm_native.regions.key_wait import wait_for

        check_level(consistency)
        return wait_for(self, key, newer_than, timeout)

    async def wait_async(
        self,
        key: Any,
        *,
        newer_than: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """wait() for asyncio: other tasks go on; a cancelled wait leaves nothing behind."""
        from dsm_native.regions.key_wait import wait_for_async

        check_level(consistency)
        return await wait_for_async(self, key, newer_than, timeout)

    def lock(self, key: Any) -> KeyLock:
        """The lock of one address: for all processes, whether the key holds an object or not.

            with shop.lock("till"):
                ...

        It excludes other holders of the same lock, and nothing else: get, put and transactions go
        on. Who is killed holding it loses it at once. See KeyLock.
        """
        from dsm_native.regions.key_lock import KeyLock

        return KeyLock(self, key)

    def __repr__(self) -> str:
        return f"<Region {self.name!r} of cluster {self.handle.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_region, (self.handle.name, self.name)


class DirectRegion(RegionCore, Region):
    """The strong region: a change is on every copy before it returns, and everybody reads it.

    Its hot methods (`get put delete add get_many put_many view …`) are the native type's own.
    """

    __slots__ = ()

    __reduce__ = Region.__reduce__  # the native type has one that refuses
