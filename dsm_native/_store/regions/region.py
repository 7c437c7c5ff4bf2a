"""`Region`, the mapping interface that every kind of region implements.

Each kind supplies the primitive operations, usually from a native type that precedes `Region` in
its MRO (`kinds.py` chooses the kind). The other methods are built on them here. Any process and
thread may call any method at any time.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import (
    Callable,
    Hashable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    ValuesView,
)
from typing import TYPE_CHECKING, Any, TypeVar, overload

from dsm_native._base.validation import check_level, check_lock_timeout
from dsm_native._native.cluster.nodes import locate_key
from dsm_native._native.parsing import Count, Duration, optional_timeout
from dsm_native._native.regions.mapping_arguments import iterate_pairs
from dsm_native._native.regions.prefixes import Prefix, check_prefix, has_prefix
from dsm_native._native.regions.reader import adopt_native_methods
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.values.codec import snapshot_value
from dsm_native._native.waiting import NO_WAIT, busy_lines
from dsm_native._store.attached import reattach_region
from dsm_native._store.regions.applying import compute_value
from dsm_native._store.regions.transaction import RETRIES, Result, Transaction, pause, transact
from dsm_native.exceptions import (
    CorruptError,
    DSMError,
    KeyNotFoundError,
    LockTimeoutError,
    ReplicaBehindError,
    UsageError,
    VersionConflictError,
)

if TYPE_CHECKING:
    import typing_extensions

    from dsm_native._native.cluster.handle import Handle
    from dsm_native._store.regions.call_threads import CallThreads
    from dsm_native._store.regions.key_lock import KeyLock

    # The defaults let a bare `Region` pass strict checks. `typing` has them only from Python 3.13.
    Key = typing_extensions.TypeVar("Key", default=Any)
    Value = typing_extensions.TypeVar("Value", default=Any)
else:
    Key, Value = TypeVar("Key"), TypeVar("Value")

BATCH = 16  # objects that an iteration over items reads at once
_MISSING = object()
# After these errors, a write with the timeout NO_WAIT has changed nothing, and waiting may help.
MUST_WAIT = (LockTimeoutError, ReplicaBehindError, CorruptError)


def write_each(items: Iterable[Any], write: Callable[[Any], object]) -> None:
    """Call `write` with each item. An error gets the `outcome` of the whole sequence."""
    written = False
    try:
        for item in items:
            write(item)
            written = True
    except DSMError as error:
        error._in_batch(written)
        raise


def check_write_timeout(timeout: Duration) -> float:
    """Return the seconds of a timeout that a native `put` accepts, or raise UsageError."""
    if (type(timeout) is float or type(timeout) is int) and timeout >= 0:
        return timeout
    return check_lock_timeout(optional_timeout(timeout), "timeout")


@functools.cache
def _import_key_lock() -> type[KeyLock]:
    """Import the class on first use. An `import` statement per call costs more than the lock."""
    from dsm_native._store.regions.key_lock import KeyLock

    return KeyLock


class _Items(ItemsView):  # type: ignore[type-arg]
    """The items of a region. Keys that are deleted during the iteration are skipped."""

    _mapping: Region

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        region = self._mapping
        return (
            region._iter_items() if isinstance(region, DirectRegion) else region._read_pairs(region)
        )


class _PrefixItems(ItemsView):  # type: ignore[type-arg]
    """The items of the keys that were listed for a prefix. Deleted keys are skipped."""

    _mapping: Region

    def __init__(self, region: Region, keys: KeysView[Any]) -> None:
        super().__init__(region)
        self._keys = keys

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, item: Any) -> bool:
        key, value = item
        pairs = self._mapping._read_pairs([key]) if key in self._keys else ()
        return any(found is value or found == value for _key, found in pairs)

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._read_pairs(self._keys)


class _Values(ValuesView):  # type: ignore[type-arg]
    _mapping: Region

    def __contains__(self, value: object) -> bool:
        return any(found is value or found == value for found in self)

    def __iter__(self) -> Iterator[Any]:
        for _key, value in self._mapping.items():
            yield value


class _KindAttribute:
    """Declares an attribute that each kind of region supplies, natively or in its instances."""

    def __init__(self, doc: str) -> None:
        self.__doc__ = doc

    def __get__(self, region: object, kind: type | None = None) -> Any:
        if region is None:
            return self
        raise AttributeError(f"{type(region).__name__} does not have this attribute of regions")


class Region(MutableMapping[Key, Value]):
    """A mapping that all processes of a cluster read and change. See `Cluster.region`.

    A key is a `str`, `bytes`, `int`, `float`, `None`, enum member, date, `UUID` or a tuple of
    these. A value can be any picklable object. `None`, `bool`, `int`, `float`, `str`, `bytes` and
    numpy arrays are stored without pickle. A read returns a private copy, so changing it has no
    effect until it is put again. `view` reads data frames, arrays and bytes in place.

    `Region[str, int]` declares the key and value types for type checkers. Where a method takes
    `consistency`, it overrides the region's level for that call. Where it takes `timeout`, the
    default is the cluster's `lock_timeout` unless stated otherwise.
    """

    __slots__ = ()

    _timeout_error: type = LockTimeoutError  # of an awaited call that could not start

    if TYPE_CHECKING:

        @property
        def _handle(self) -> Handle: ...
        @property
        def name(self) -> str: ...
        @property
        def _index(self) -> int: ...
        @property
        def _number(self) -> int: ...
        @property
        def replication_factor(self) -> int: ...
        @property
        def allow_pickle(self) -> bool: ...
    else:
        name = _KindAttribute("The name of the region.")
        replication_factor = _KindAttribute("The number of replicas of each object.")
        allow_pickle = _KindAttribute("Whether the region accepts values that need pickle.")

    def _unsupported(self, method: str) -> NotImplementedError:
        return NotImplementedError(f"{type(self).__name__} does not support {method}()")

    if TYPE_CHECKING:

        @overload
        def get(self, key: Key, *, consistency: str | None = None) -> Value | None: ...
        @overload
        def get(
            self, key: Key, default: Result, *, consistency: str | None = None
        ) -> Value | Result: ...

    def get(self, key: Key, default: Any = None, *, consistency: str | None = None) -> Any:
        """Return a private copy of a key's value, or `default` if the key is absent.

        Args:
            key: The key.
            default: The result for an absent key.
            consistency: The level for this call.

        Raises:
            NoReplicasAvailableError: If every replica of the object is lost.
        """
        try:
            return self.get_versioned(key, consistency=consistency)[0]
        except KeyNotFoundError:
            return default

    def get_versioned(self, key: Key, *, consistency: str | None = None) -> tuple[Value, int]:
        """Return a key's value and its version, which grows with every change of the key.

        Args:
            key: The key.
            consistency: The level for this call.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        raise self._unsupported("get_versioned")

    def get_many(
        self, keys: Iterable[Key], default: Any = None, *, consistency: str | None = None
    ) -> list[Value | Any]:
        """Return the values of several keys in order, with `default` for each absent key.

        Each read is atomic, but the list is not a snapshot.

        Args:
            keys: The keys.
            default: The result for an absent key.
            consistency: The level for this call.
        """
        return [self.get(key, default, consistency=consistency) for key in keys]

    def put(
        self,
        key: Key,
        value: Value,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Store a value atomically.

        Args:
            key: The key.
            value: The value, which is copied.
            if_version: Store only if the key has this version. 0 means that it must be absent.
            timeout: Seconds to wait for other writers.
            consistency: The level for this call.

        Returns:
            The new version of the key.

        Raises:
            VersionConflictError: If the key does not have `if_version`. Nothing is changed.
            StoreFullError: If shared memory has no space for the value. Nothing is changed.
            LockTimeoutError: If the timeout expires. Nothing is changed.
        """
        raise self._unsupported("put")

    if TYPE_CHECKING:

        @overload
        async def get_async(self, key: Key, *, consistency: str | None = None) -> Value | None: ...
        @overload
        async def get_async(
            self, key: Key, default: Result, *, consistency: str | None = None
        ) -> Value | Result: ...

    async def get_async(
        self, key: Key, default: Any = None, *, consistency: str | None = None
    ) -> Any:
        """Return a key's value like `get`, without blocking the event loop.

        A read that needs no wait finishes in the loop's thread, and lets no other task run.

        Args:
            key: The key.
            default: The result for an absent key.
            consistency: The level for this call.

        Raises:
            NoReplicasAvailableError: If every replica of the object is lost.
        """
        return self.get(key, default, consistency=consistency)

    async def put_async(
        self,
        key: Key,
        value: Value,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> None:
        """Store a value like `put`, without blocking the event loop. It returns no version.

        A write that needs no wait finishes in the loop's thread, and lets no other task run. A
        canceled write may still take effect.

        Args:
            key: The key.
            value: The value, which is copied before another task runs.
            if_version: Store only if the key has this version. 0 means that it must be absent.
            timeout: Seconds to wait for other writers.
            consistency: The level for this call.

        Raises:
            VersionConflictError: If the key does not have `if_version`. Nothing is changed.
            StoreFullError: If shared memory has no space for the value. Nothing is changed.
            LockTimeoutError: If the timeout expires. Nothing is changed.
        """
        if timeout is not None:
            timeout = check_write_timeout(timeout)
        holder = None
        if not (busy_lines and self._has_write_in_thread(key)):
            try:
                self.put(
                    key, value, if_version=if_version, timeout=NO_WAIT, consistency=consistency
                )
                return
            except MUST_WAIT as error:
                holder = getattr(error, "_holder_pid", None)
        await self._put_in_thread(key, value, timeout, consistency, holder, if_version=if_version)

    async def delete_async(
        self,
        key: Key,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Remove a key like `delete`, without blocking the event loop.

        It takes effect after this handle's earlier awaited writes of the key, even canceled ones.

        Args:
            key: The key.
            if_version: Delete only if the key has this version.
            timeout: Seconds to wait for other writers.
            consistency: The level for this call.

        Returns:
            The version at which the key was removed.

        Raises:
            KeyNotFoundError: If the key is absent, as it may be after a canceled put.
            VersionConflictError: If `if_version` is given and the key has another version.
            LockTimeoutError: If the timeout expires. Nothing is changed.
        """
        if timeout is not None:
            timeout = check_write_timeout(timeout)
        holder = None
        if not (busy_lines and self._has_write_in_thread(key)):
            try:
                return self.delete(
                    key, if_version=if_version, timeout=NO_WAIT, consistency=consistency
                )
            except MUST_WAIT as error:
                holder = getattr(error, "_holder_pid", None)
        delete = functools.partial(self.delete, key, if_version=if_version)
        return await self._write_in_thread(key, delete, timeout, consistency, holder)

    def _get_threads(self) -> CallThreads:
        from dsm_native._store.regions.call_threads import replica_threads  # it imports asyncio

        return replica_threads.get(self._handle, self._index, self.name, self._timeout_error)

    def _name_line(self, key: Any) -> tuple[str, Any] | None:
        """Return the name under which the awaited writes of a key line up."""
        try:
            hash(key)
        except TypeError:
            return None  # the write reports the invalid key
        return self.name, key

    def _has_write_in_thread(self, key: Any) -> bool:
        return self._get_threads().has_line(self._name_line(key))

    def _name_lane(self, consistency: str | None) -> Hashable:
        """Name the obstacle of a read at that level. None stands for a request to the members."""
        return None

    async def _get_in_thread(self, key: Any, default: Any, consistency: str | None) -> Any:
        return await self._get_threads().submit(
            lambda _: self.get(key, default, consistency=consistency),
            lane=self._name_lane(consistency),
        )

    async def _put_in_thread(
        self,
        key: Any,
        value: Any,
        timeout: Duration | None,
        /,
        consistency: Any = None,
        lane: Any = None,
        **options: Any,
    ) -> int:
        value = snapshot_value(value, self.allow_pickle)  # other tasks may reuse the value
        put = functools.partial(self.put, key, value, **options)
        return await self._write_in_thread(key, put, timeout, consistency, lane)

    async def _write_in_thread(
        self,
        key: Any,
        write: Callable[..., int],
        timeout: Duration | None,
        consistency: str | None,
        lane: Hashable = None,
    ) -> int:
        """Return `write(timeout=, consistency=)`, after the earlier awaited writes of the key."""
        return await self._get_threads().submit(
            lambda left: write(timeout=left, consistency=consistency),
            None if timeout is None else check_write_timeout(timeout),
            [self._name_line(key)],
            lane=lane,
        )

    async def _get_versioned_async(self, key: Key) -> tuple[Value, int]:
        """Read the result of `Region.wait_async`."""
        return self.get_versioned(key)

    def put_many(
        self,
        items: Mapping[Key, Value] | Iterable[tuple[Key, Value]],
        *,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> None:
        """Store several items. Each put is atomic, but an error can leave some items stored.

        Args:
            items: A mapping, or an iterable of (key, value) pairs. A generator may reuse its value.
            timeout: Seconds to wait for other writers.
            consistency: The level for this call.

        Raises:
            StoreFullError: If shared memory has no space for a value.
            LockTimeoutError: If the timeout expires.
        """
        raise self._unsupported("put_many")

    def delete(
        self,
        key: Key,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Remove a key, and return the version at which it was removed.

        Args:
            key: The key.
            if_version: Delete only if the key has this version.
            timeout: Seconds to wait for other writers.
            consistency: The level for this call.

        Raises:
            KeyNotFoundError: If the key is absent.
            VersionConflictError: If `if_version` is given and the key has another version.
        """
        raise self._unsupported("delete")

    def add(
        self,
        key: Key,
        delta: int = 1,
        *,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Add to an integer value atomically. An absent key counts as 0.

        Args:
            key: The key of the counter.
            delta: The amount to add.
            timeout: Seconds to wait for other writers.
            consistency: The level for this call.

        Returns:
            The new value.

        Raises:
            ValueTypeError: If the value or the amount is not an `int`.
            CounterOverflowError: If the sum does not fit a signed 64-bit integer. A cache has no
                such limit.
        """
        raise self._unsupported("add")

    def view(self, key: Key, *, consistency: str | None = None) -> Any:
        """Return bytes, an array or a data frame read-only and in place, without copying it.

        The view keeps showing this value after the key is changed or deleted.

        Args:
            key: The key.
            consistency: The level for this call.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        raise self._unsupported("view")

    def _at_level(self, consistency: str) -> Region:
        """Return a source of reads that is at least as recent as a read at the given level."""
        self.get_many((), consistency=consistency)
        return self

    def _iter_keys(self, prefix: Prefix) -> Iterator[Key]:
        """Iterate over the keys with a prefix. Regions in shared memory filter natively instead."""
        prefix = check_prefix(prefix)
        return (key for key in self if has_prefix(key, prefix))

    def _read_pairs(self, keys: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
        """Yield the (key, value) pair of each of the keys that is present."""
        left = iter(keys)
        while batch := list(itertools.islice(left, BATCH)):
            for key, value in zip(batch, self.get_many(batch, _MISSING), strict=True):
                if value is not _MISSING:
                    yield key, value

    def keys(
        self, *, prefix: Prefix | None = None, consistency: str | None = None
    ) -> KeysView[Key]:
        """Return a view of the keys.

        Args:
            prefix: Select the keys that start with this `str`, these `bytes` or the elements of
                this tuple. A prefix matches only keys of its own type. The keys are listed during
                this call, so the view does not follow later changes.
            consistency: The view is at least as recent as a `get` at this level during this call.

        Raises:
            UsageError: If `prefix` has another type.
        """
        region = self if consistency is None else self._at_level(consistency)
        if prefix is None:
            return KeysView(region)
        return dict.fromkeys(region._iter_keys(prefix)).keys()

    def items(
        self, *, prefix: Prefix | None = None, consistency: str | None = None
    ) -> ItemsView[Key, Value]:
        """Return a view of the (key, value) pairs. Each pair is read when it is reached.

        Args:
            prefix: Select the keys as `keys` does, during this call.
            consistency: The view is at least as recent as a `get` at this level during this call.

        Raises:
            UsageError: If `prefix` is not a `str`, `bytes` or tuple.
        """
        if consistency is not None:
            return self._at_level(consistency).items(prefix=prefix)
        return _Items(self) if prefix is None else _PrefixItems(self, self.keys(prefix=prefix))

    def values(self, *, consistency: str | None = None) -> ValuesView[Value]:
        """Return a view of the values. Each value is read when it is reached.

        Args:
            consistency: The view is at least as recent as a `get` at this level during this call.
        """
        return _Values(self) if consistency is None else self._at_level(consistency).values()

    def snapshot(self, prefix: Prefix | None = None) -> dict[Key, Value]:
        """Return a private copy of a strong region as it was at one instant during the call.

        The copy has all or none of the writes of each transaction. Writers continue meanwhile, and
        cannot make the call start again. It waits for a running checkpoint or another snapshot.

        Args:
            prefix: Copy only the keys that `keys` selects for this prefix.

        Raises:
            UsageError: If the region is replicated, is a cache or is stored in etcd.
            StoreFullError: If writers had no space to save the values that they replaced.
            LockTimeoutError: If a stopped process blocks the call for `lock_timeout`.
            NoReplicasAvailableError: If a value, or a key that may belong to the region, is lost.
        """
        raise UsageError(
            f"cannot take a snapshot of {self!r}: only a strong region in shared memory, without "
            "ttl and max_bytes, has snapshots; use items(), or a transaction if it has those"
        )

    def pop(
        self, key: Key, default: Any = _MISSING, *, consistency: str | None = None
    ) -> Value | Any:
        """Remove a key atomically and return its value, or `default` if the key is absent.

        Args:
            key: The key.
            default: The result for an absent key.
            consistency: The level for this call.

        Raises:
            KeyNotFoundError: If the key is absent and no default is given.
        """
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

    def popitem(self) -> tuple[Key, Value]:
        """Remove an arbitrary entry.

        Returns:
            The entry's (key, value).

        Raises:
            KeyError: If the region is empty.
        """
        for key in self:
            with contextlib.suppress(KeyNotFoundError):  # another process removed it
                return key, self.pop(key)
        raise KeyNotFoundError("popitem(): region is empty") from None

    def setdefault(
        self, key: Key, default: Any = None, *, consistency: str | None = None
    ) -> Value | Any:
        """Atomically store `default` if the key is absent.

        Args:
            key: The key.
            default: The value to store.
            consistency: The level for this call.

        Returns:
            The existing value, or `default` if the key was absent.
        """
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
        """Store all items. Each put is atomic, but the update as a whole is not.

        Args:
            other: A mapping, or an iterable of (key, value) pairs.
            **more: Further items with string keys.
        """
        if more:
            pairs: Iterable[Any] = itertools.chain(iterate_pairs(other), more.items())
            self.put_many(pairs)
        else:
            self.put_many(other)

    def clear(self, *, prefix: Prefix | None = None) -> None:
        """Remove every key that is present throughout the call. Each removal is atomic by itself.

        Args:
            prefix: Remove only the keys that `keys` selects for this prefix.

        Raises:
            UsageError: If `prefix` is not a `str`, `bytes` or tuple. Nothing is removed.
        """
        write_each(self if prefix is None else self._iter_keys(prefix), self._discard)

    def _discard(self, key: Key) -> None:
        with contextlib.suppress(KeyNotFoundError):
            self.delete(key)

    def transaction(self, *, timeout: Duration | None = None) -> Transaction:
        """Start a strictly serializable transaction, which belongs to the calling thread.

            with accounts.transaction() as tx:
                tx["alice"] -= 10
                tx["bob"] += 10

        Leaving the block commits. `tx.region(other)` includes keys of another region.

        Args:
            timeout: Seconds that the commit may wait for locks.

        Returns:
            The transaction, which is also its view of this region.

        Raises:
            TransactionAbortedError: On commit, if another process changed a key that was read.
                `transact` retries in that case.
            LockTimeoutError: On commit, if the timeout expires.
        """
        return Transaction(self, timeout)

    def transact(
        self,
        function: Callable[[Transaction], Result],
        *,
        retries: Count = RETRIES,
        timeout: Duration | None = None,
    ) -> Result:
        """Run `function(transaction)`, commit, and return the function's result.

        After a conflict the function runs again, following a growing random pause. It should
        therefore have no effects outside the transaction.

        Args:
            function: Reads and writes through the transaction that it is given.
            retries: The maximum number of retries.
            timeout: Seconds after which no further attempt starts. Defaults to no limit.

        Raises:
            TransactionAbortedError: If every attempt conflicts.
        """
        return transact(self, function, retries, timeout, type(self).transaction)

    def apply(
        self,
        key: Key,
        function: Callable[[Value], Value],
        *,
        default: Any = _MISSING,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Value, int]:
        """Replace a value by `function(value)` atomically.

        Args:
            key: The key.
            function: Computes the new value. It runs without a lock, and runs again if another
                process changes the key meanwhile, so it should have no side effects.
            default: The value to start from if the key is absent.
            timeout: Seconds to wait for other writers.
            consistency: The level for this call.

        Returns:
            The new value and its version.

        Raises:
            KeyNotFoundError: If the key is absent and no default is given.
            UsageError: If the function returns None for a mutable value. Nothing is changed.
        """
        for attempt in itertools.count():
            try:
                value, version = self.get_versioned(key, consistency=consistency)
            except KeyNotFoundError:
                if default is _MISSING:
                    raise
                value, version = default, 0
            result = compute_value(function, key, value)
            try:
                return result, self.put(
                    key, result, if_version=version, timeout=timeout, consistency=consistency
                )
            except VersionConflictError:
                pause(attempt)
        raise AssertionError("unreachable")

    def wait(
        self,
        key: Key,
        *,
        newer_than: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Value, int]:
        """Block until a key has a version above `newer_than`.

        The writer wakes the caller, so nothing is polled. Intermediate changes may be missed, but
        never the latest. Ctrl-C interrupts the wait.

        Args:
            key: The key.
            newer_than: The last version that the caller has seen. 0 waits until the key exists.
                The default waits for the next change.
            timeout: Seconds to wait. Defaults to no limit.
            consistency: Check the key as a `get` at this level does, which may block or fail.

        Returns:
            The value and its version. A deletion counts as a change and gives `(None, 0)`,
            unless `newer_than` is 0.

        Raises:
            WaitTimeoutError: If the timeout expires.
            ClosedError: If the cluster stops.
        """
        from dsm_native._store.regions.key_wait import wait_for

        check_level(consistency)
        return wait_for(self, key, newer_than, timeout)

    async def wait_async(
        self,
        key: Key,
        *,
        newer_than: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Value, int]:
        """Wait for a change like `wait`, without blocking the event loop. Cancellation is safe.

        Args:
            key: The key.
            newer_than: The last version that the caller has seen. 0 waits until the key exists. The
                default waits for the next change.
            timeout: Seconds to wait. None waits without a limit.
            consistency: The level for this call.

        Returns:
            The value and its version, or `(None, 0)` after a deletion.

        Raises:
            WaitTimeoutError: If the timeout expires.
            ClosedError: If the cluster stops.
        """
        from dsm_native._store.regions.key_wait import wait_for_async

        check_level(consistency)
        return await wait_for_async(self, key, newer_than, timeout)

    def lock(self, key: Key) -> KeyLock:
        """Return the cluster-wide lock of a key, whether or not the key has a value.

            with shop.lock("till"):
                ...

        The lock excludes only other holders of it. Reads, writes and transactions continue. If
        the holder is killed, the lock is released at once. See `KeyLock`.
        """
        return _import_key_lock()(self, key)

    def nodes_for(self, key: Any) -> list[int]:
        """Return the ids of the nodes that store the key now, primary first.

        The key need not exist. The answer changes when a rebalance moves the key's stripe. A region
        with a weak consistency level or a protocol has every key on all of its members, and lists
        its home node first.

        Args:
            key: Any key.

        Raises:
            KeyTypeError: If the key's type is not supported.
            UsageError: If the region is stored in etcd.
        """
        return locate_key(self._handle, self._index, key)[1][: self.replication_factor]

    def __repr__(self) -> str:
        return f"<Region {self.name!r} of cluster {self._handle.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_region, (self._handle.name, self.name)


class DirectRegion(RegionCore, Region):
    """A strong region. A write returns when all replicas have it and all processes can read it.

    The native base type implements the fast methods, such as `get`, `put`, `add` and `view`.
    """

    __slots__ = ()

    __reduce__ = Region.__reduce__  # the native type refuses to be pickled

    def snapshot(self, prefix: Prefix | None = None) -> dict[Any, Any]:
        """Return a private copy of the region at one instant. See `Region.snapshot`."""
        from dsm_native._native.checkpoints.checkpoint import take_snapshot  # rarely needed

        return take_snapshot(self._handle, self.name, self._index, prefix)


adopt_native_methods(DirectRegion, "get", "put", "add", "delete", "view", "lock")
