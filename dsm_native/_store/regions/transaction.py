"""Transactions: atomic reads and writes of many keys in many regions.

They are optimistic. Reads take no locks, and writes are buffered. The commit validates the versions
that were read, and then applies all writes or none. See docs/regions.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Self, TypeVar

from dsm_native._base.deadline import deadline_after, time_left
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Count, Duration, parse_count
from dsm_native._native.regions.mapping_arguments import iterate_pairs, plain_amount
from dsm_native._native.regions.transaction import TransactionView
from dsm_native._store.regions.counters import add_to_counter
from dsm_native.exceptions import (
    KeyNotFoundError,
    TransactionAbortedError,
    UsageError,
)

if TYPE_CHECKING:
    from dsm_native._native.regions.region import RegionCore
    from dsm_native._store.regions.region import Region

Result = TypeVar("Result")

RETRIES = 100
_FIRST_PAUSE_S = 20e-6
_LONGEST_PAUSE_S = 10e-3
_REQUIRED = object()
_SNAPSHOT_ADVICE = "to read many keys at one instant, use region.snapshot(), which never conflicts"


class TransactionSteps:
    """The methods that a transaction's view of a region builds on `get`, `put` and `delete`."""

    __slots__ = ()

    get: Callable[..., Any]
    put: Callable[[Any, Any], None]
    delete: Callable[[Any], None]
    _watch: Callable[[Any, Any], None]  # has the commit check that a value stays unchanged

    def add(self, key: Any, delta: Count = 1) -> int:
        """Add to a counter. An absent key counts as 0.

        Args:
            key: The counter's key.
            delta: The amount to add. Defaults to 1.

        Returns:
            The new value.

        Raises:
            ValueTypeError: If the value or the amount is not a signed 64-bit int.
            CounterOverflowError: If the sum leaves that range.
        """
        amount = plain_amount(delta)
        total = add_to_counter(key, self.get(key, 0), amount)
        self.put(key, total)
        return total

    def pop(self, key: Any, default: Any = _REQUIRED) -> Any:
        """Remove a key.

        Args:
            key: The key to remove.
            default: The result if the key is absent.

        Returns:
            The key's value, or `default`.

        Raises:
            KeyNotFoundError: If the key is absent and no default is given.
        """
        value = self.get(key, _REQUIRED)
        if value is not _REQUIRED:
            self.delete(key)
            return value
        if default is _REQUIRED:
            raise KeyNotFoundError(key)
        return default

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Write a value if the key is absent.

        Args:
            key: The key.
            default: The value to write.

        Returns:
            The existing value, or else `default`.
        """
        value = self.get(key, _REQUIRED)
        if value is not _REQUIRED:
            return value
        self.put(key, default)
        self._watch(key, default)
        return default

    def update(self, other: Mapping[Any, Any] | Iterable[tuple[Any, Any]]) -> None:
        """Write several items.

        Args:
            other: A mapping, or an iterable of (key, value) pairs.
        """
        for key, value in iterate_pairs(other):
            self.put(key, value)

    def __getitem__(self, key: Any) -> Any:
        value = self.get(key, _REQUIRED)
        if value is _REQUIRED:
            raise KeyNotFoundError(key)
        return value

    def __contains__(self, key: object) -> bool:
        return self.get(key, _REQUIRED) is not _REQUIRED

    def __setitem__(self, key: Any, value: Any) -> None:
        self.put(key, value)

    def __delitem__(self, key: Any) -> None:
        self.delete(key)

    __iter__ = None  # a transaction cannot enumerate keys


class TransactionEnd:
    """The methods that finish a transaction and report its outcome."""

    __slots__ = ()

    _core: Any

    @property
    def error(self) -> Exception | None:
        """The exception that aborted the transaction, or None."""
        error: Exception | None = self._core.error
        return error

    @property
    def state(self) -> str:
        """The transaction's state: "open", "committed", "discarded" or "aborted"."""
        state: str = self._core.state
        return state

    @property
    def reads(self) -> dict[tuple[str, Any], int]:
        """The version of each key read so far, by (region name, key). 0 means absent."""
        reads: dict[tuple[str, Any], int] = self._core.reads
        return reads

    @property
    def versions(self) -> dict[tuple[str, Any], int]:
        """After the commit, the version of each written key, by (region name, key)."""
        versions: dict[tuple[str, Any], int] = self._core.versions
        return versions

    def commit(self) -> None:
        """Apply all writes atomically on every replica.

        After any of the errors below, nothing was changed. On strong regions, the call waits only
        for locks.

        Raises:
            TransactionAbortedError: If a key that was read has changed. Run the transaction again.
            UsageError: If a list, dict or set that was read has been changed in place, but was
                neither stored nor deleted.
            LockTimeoutError: If a stripe of a strong region stayed locked for `timeout`. The
                message names the holder.
            StoreFullError: If there is not enough shared memory.
            LimitError: If more than 4,096 replicas of objects in strong regions would be written.
            UnreachableError: If the link to a sequential or consensus region is cut.
            ReplicaBehindError: If such a region did not accept the transaction within `timeout`.
        """
        self._core.commit()

    def discard(self) -> None:
        """End the transaction without writing anything. Calling this again does nothing."""
        self._core.discard()

    def __repr__(self) -> str:
        return f"<{type(self).__name__}, {self._core.state}>"


class TransactionBlock(TransactionEnd):
    """The context manager of transactions whose core is written in Python."""

    def commit(self) -> None:
        """Apply all writes atomically. See `Transaction.commit`."""
        core = self._core
        core.ready()
        if (change := core.read_values.find_change()) is not None:
            core.state, core.error = "discarded", change
            raise change
        core.commit()

    def discard(self) -> None:
        """End the transaction without writing anything. Calling this again does nothing."""
        if self._core.state == "open":
            self._core.state = "discarded"

    def __enter__(self) -> Self:
        self._core.ready()
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        if kind is not None:
            self.discard()
        elif self._core.error is not None:
            raise self._core.error
        elif self._core.state == "open":
            self.commit()


class TransactionRegion(TransactionView, TransactionSteps):
    """A transaction's view of one region, with item access, `get`, `put`, `delete` and more.

    Reads see the transaction's own writes. A written value is encoded at once, so modifying it
    later has no effect. Each read returns a private copy. If that is changed and not stored, the
    commit raises. The view has no length and cannot be iterated.
    """

    __slots__ = ()


class Transaction(TransactionEnd, TransactionRegion):
    """A transaction, and its view of the region on which it was started.

    `Region.transaction` and `Cluster.transaction` create it. As a context manager, it commits at
    the end of the block, or discards its writes if the block raises an exception.
    """

    __slots__ = ()

    def region(self, region: Region) -> TransactionRegion:
        """Include another region in this transaction.

        Args:
            region: A strong region that was opened through the same cluster handle.

        Returns:
            The transaction's view of that region.

        Raises:
            UsageError: If the region is replicated, is a cache or belongs to another handle.
        """
        if region._handle is not self._core.handle:
            raise UsageError(
                f"cannot add region {region.name!r} to the transaction: it was opened through "
                f"another handle (of cluster {region._handle.name!r}); open it through the "
                f"transaction's handle of cluster {self._core.handle.name!r}"
            )
        if getattr(region, "_is_replicated", False):
            raise UsageError(
                f"cannot add region {region.name!r} to a transaction over strong regions: it is "
                "replicated; start the transaction on a sequential or consensus region, which "
                "can include others of those kinds"
            )
        if getattr(region, "_is_cache", False):
            raise UsageError(
                f"cannot add {region.name!r} to a transaction: it is a cache and may drop values "
                "at any time; use a region without ttl and max_bytes"
            )
        return TransactionRegion(region, core=self._core)


def await_commit(region: RegionCore, *keys: Any) -> None:
    """Wait until any commit in progress has finished writing these keys.

    A commit writes its keys one after another, so reads outside a transaction can see one new and
    one old value. Raises LockTimeoutError if the committing process is stopped.
    """
    for key in keys:
        transaction = Transaction(region)
        _present = key in transaction
        transaction.discard()


def pause(attempt: int) -> None:
    """Sleep before a retry, with exponential backoff and jitter."""
    from dsm_native._base.entropy import chance

    bound = min(_LONGEST_PAUSE_S, _FIRST_PAUSE_S * 2.0 ** min(attempt, 20))
    time.sleep(chance.uniform(0, bound))


def transact(
    region: Region,
    function: Callable[[Any], Result],
    retries: Count,
    timeout: Duration | None,
    begin: Callable[..., Any] | None = None,
) -> Result:
    """Run a function in a transaction and commit, retrying after conflicts."""
    if type(retries) is not int:
        retries = parse_count("retries", retries)
    if retries < 0:
        raise UsageError(f"retries must be a non-negative int, not {retries!r}")
    deadline = None if timeout is None else deadline_after(timeout)
    for attempt in range(retries + 1):
        transaction = (begin or Transaction)(region, timeout=time_left(deadline))
        try:
            with transaction:
                return function(transaction)
        except TransactionAbortedError as error:
            # Do not retry the abort of another transaction that the function has used.
            if error is not transaction.error:
                raise
            if attempt == retries or time_left(deadline) == 0:
                error.add_note(f"attempts made: {attempt + 1}")
                if isinstance(transaction, Transaction):
                    error.add_note(_SNAPSHOT_ADVICE)
                raise
        pause(attempt)
    raise AssertionError("unreachable")
