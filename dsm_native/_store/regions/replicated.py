"""Replicated regions: a replica at each of several nodes, at a chosen consistency level.

Every process reads and writes one replica, its home. The levels, strongest first:

    sequential   all replicas go through the same states in the same order, but may be late
    causal       no replica shows a write without the writes that its writer had seen
    eventual     the replicas converge when writes stop

The replicas and logs are native (csrc/replica/). This module adds the methods built on them.
"""

from __future__ import annotations

import contextlib
import importlib
import math
import os
import struct
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from operator import gt, methodcaller
from typing import Any, NamedTuple, TypeVar

from dsm_native._base.coroutine_functions import is_async
from dsm_native._base.validation import (
    NODES_MAX,
    check_flag,
    check_level,
    check_lock_timeout,
    check_node,
    check_seconds,
)
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Count, Duration, as_choice, as_text, optional_timeout
from dsm_native._native.regions.prefixes import Prefix
from dsm_native._native.regions.reader import LEVELS, RegionReader
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.replication import locked_updates
from dsm_native._native.replication.anti_entropy import read_interval, read_totals, run_round
from dsm_native._native.replication.groups import FIRST_COPY, GROUP_SIZE_MAX, link_of
from dsm_native._native.replication.replica import ReplicaCore, UnappliedWriteError
from dsm_native._native.replication.replica_reader import note_shown
from dsm_native._native.replication.vector_clock import VectorClock, from_stamps
from dsm_native._native.waiting import NO_WAIT, busy_lines
from dsm_native._store.regions.consensus_transaction import ConsensusTransaction
from dsm_native._store.regions.region import MUST_WAIT, Region, check_write_timeout
from dsm_native._store.regions.timestamp_wait import StampedWait
from dsm_native.exceptions import (
    ConflictError,
    DSMError,
    KeyNotFoundError,
    ReplicaBehindError,
    StoreFullError,
    UsageError,
)

T = TypeVar("T")

LAST, FIRST = "last_write_wins", "first_write_wins"
_MISSING = object()
_PACKED_CLOCK = struct.Struct(f"<{GROUP_SIZE_MAX}Q")
_ORIGIN_MASK = 7  # The low bits of a timestamp name the replica that wrote it.


class Lag(NamedTuple):
    """How far one replica is behind.

    Attributes:
        node: The node that holds the replica.
        records: The number of log records that it has not applied.
        seconds: The age of the oldest of those records.
        lost: True if it has missed more than a log holds, and anti-entropy has yet to repair it.
    """

    node: int
    records: int
    seconds: float
    lost: bool


class _SiblingFields(NamedTuple):
    value: Any
    stamp: int


class Sibling(_SiblingFields):
    """One of several concurrent values of a key. It unpacks as `(value, stamp)`.

    Attributes:
        value: The value that was written.
        stamp: The timestamp of the write, by `cluster.clock`.
    """

    _packed_clock: bytes | None = None

    @property
    def vector_clock(self) -> VectorClock:
        """The clock of this write and of the earlier writes of the key that it replaced.

        The clocks of the siblings of one key are concurrent with each other.
        """
        if self._packed_clock is None:
            return VectorClock({self.stamp & _ORIGIN_MASK: self.stamp})
        return from_stamps(_PACKED_CLOCK.unpack(self._packed_clock))


def _as_siblings(pairs: Any) -> list[Sibling]:
    siblings = [Sibling(value, stamp) for stamp, value in pairs]
    for sibling in siblings:
        sibling._packed_clock = pairs.clocks.get(sibling.stamp)
    return siblings


@dataclass(frozen=True)
class AntiEntropyReport:
    """The result of `ReplicatedRegion.anti_entropy`.

    The counts include any repair that the nodes did in the background during the call.

    Attributes:
        keys_compared: Keys that were compared one by one because the digests differed.
        keys_repaired: Keys that were changed. A key counts once for each replica that lacked it.
        bytes_copied: Bytes of the repaired keys and their stored values.
        pairs_skipped: Ordered pairs of replicas that were not compared because of a cut link.
    """

    keys_compared: int
    keys_repaired: int
    bytes_copied: int
    pairs_skipped: int


class ReplicatedRegion(ReplicaCore, StampedWait):
    """A region with a replica at each of several nodes. `Cluster.region` creates it.

    Reads use the home replica and take no lock. A write returns when the home has applied it. The
    other replicas follow as soon as their links allow. A version is the timestamp of the write, and
    is the same at every replica. The guide to replication defines each method at each level.
    """

    __slots__ = ()

    _timeout_error: type = ReplicaBehindError
    _is_replicated = True  # transactions over strong regions refuse it
    __reduce__ = Region.__reduce__  # the native type refuses to be pickled

    @property
    def members(self) -> tuple[int, ...]:
        """The node of each replica. Another node takes the place of one that was removed."""
        return tuple(self._member_nodes())

    @property
    def home(self) -> int:
        """The node whose replica this handle reads and writes."""
        return int(self._member_nodes()[self._replica])

    def nodes_for(self, key: Any) -> list[int]:
        """Return the members, which all hold every key. The home node comes first."""
        super().nodes_for(key)  # validates the key
        return list(dict.fromkeys((self.home, *self.members)))

    def at(self, node: Count) -> ReplicatedRegion:
        """Return a handle of this region that uses another node's home replica.

        Args:
            node: The node's id.

        Returns:
            The new handle.

        Raises:
            UsageError: If the cluster has no such node.
        """
        return self._from_node(check_node(self._handle, node))

    def _from_node(self, node: int) -> ReplicatedRegion:
        """Return the handle that `at` would, even if the node has been removed."""
        return self._at_replica(self._home_of(node))

    def _at_replica(self, replica: int) -> ReplicatedRegion:
        region = type(self)(
            self._handle, self.name, self._number, self.replication_factor, self.allow_pickle
        )
        region._share_group(self, replica)
        if isinstance(region, ResolvingRegion) and isinstance(self, ResolvingRegion):
            region.conflict = self.conflict
        return region

    def _replica_regions(self) -> list[RegionCore]:
        """Return the hidden strong regions that hold the replicas, for use in repairs."""
        first, factor = self._number + FIRST_COPY, self.replication_factor
        return [
            RegionCore(self._handle, self.name, first + replica, factor, True)
            for replica in range(len(self.members))
        ]

    def lag(self) -> list[Lag]:
        """Return how far each replica is behind, in the order of `members`."""
        return [
            Lag(node, *lag) for node, lag in zip(self._member_nodes(), self._lags(), strict=True)
        ]

    @property
    def anti_entropy_interval(self) -> float | None:
        """Seconds between background rounds of anti-entropy, or None if there are none."""
        microseconds = read_interval(self)
        return None if microseconds is None else microseconds / 1e6

    def anti_entropy(
        self, *, recompute: bool = False, timeout: Duration | None = None
    ) -> AntiEntropyReport:
        """Compare the digests of all replicas now, and repair the keys that differ.

        The round uses the emulated links. It waits for a slow link and skips a cut one.

        Args:
            recompute: Rebuild the digests from the stored keys first. This reads every key.
            timeout: Seconds that the round may wait for one lock or link. Defaults to the
                cluster's `lock_timeout`.

        Returns:
            The numbers of keys that were compared and repaired.

        Raises:
            UsageError: If an argument is invalid.
            ReplicaBehindError: If the timeout expires. The keys repaired so far stay repaired.
            StoreFullError: If a replica has no space for a key. The same holds.
        """
        check_flag("recompute", recompute)
        limit = self._handle.lock_timeout
        if timeout is not None:
            limit = check_lock_timeout(timeout, "timeout")
        before = read_totals(self)
        skipped = run_round(self, recompute, limit)
        change = {name: count - before[name] for name, count in read_totals(self).items()}
        return AntiEntropyReport(
            change["keys_compared"], change["keys_repaired"], change["bytes_copied"], skipped
        )

    def _stats(self) -> dict[str, Any]:
        """Return the region's entry in `cluster.stats()["replicated"]`."""
        return {
            "consistency": self.consistency,
            "lag": self.lag(),
            "anti_entropy": {"interval_s": self.anti_entropy_interval, **read_totals(self)},
        }

    def get_stamped(self, key: Any, *, consistency: str | None = None) -> tuple[Any, int]:
        """Read a value with the timestamp of its write, like `get_versioned`.

        Args:
            key: The key to read.
            consistency: Overrides the region's level for this call.

        Returns:
            The value and its timestamp by `cluster.clock`.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        pair: tuple[Any, int] = self.get_versioned(key, consistency=consistency)
        return pair

    async def get_async(
        self, key: Any, default: Any = None, *, consistency: str | None = None
    ) -> Any:
        """Return a key's value without blocking the event loop. See `Region.get_async`."""
        if self._try_prepare_read(key, consistency):
            return self._get_prepared(key, default)
        value = await self._get_in_thread(key, default, consistency)
        if self._is_stronger(consistency):
            locked_updates.note_catch_up(self)  # for the locks of the loop's thread
        return value

    def _get_prepared(self, key: Any, default: Any) -> Any:
        return RegionReader.get(self, key, default)

    async def put_async(
        self,
        key: Any,
        value: Any,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> None:
        """Store a value without blocking the event loop. See `Region.put_async`."""
        if consistency is not None and self._is_stronger(consistency):
            await self._put_in_thread(key, value, timeout, consistency, if_version=if_version)
            return
        try:
            await super().put_async(key, value, if_version=if_version, timeout=timeout)
            return
        except UnappliedWriteError as unapplied:
            complete = unapplied.args[0]
        await self._get_threads().finish(complete, optional_timeout(timeout), "home")

    async def delete_async(
        self,
        key: Any,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Remove a key without blocking the event loop. See `Region.delete_async`."""
        limit = None if timeout is None else check_write_timeout(timeout)
        is_stronger = consistency is not None and self._is_stronger(consistency)
        complete: Callable[[float], int] | None = None
        if not (is_stronger or (busy_lines and self._has_write_in_thread(key))):
            try:
                return self._delete_at_home(key, if_version, NO_WAIT, None)
            except UnappliedWriteError as unapplied:
                complete = unapplied.args[0]
            except (*MUST_WAIT, StoreFullError) as error:  # `delete` may find a substitute
                if error.outcome != "unchanged":
                    raise
        if complete is not None:
            return await self._get_threads().finish(complete, limit, "home")
        delete = partial(self.delete, key, if_version=if_version)
        lane = None if self._is_usable else "substitute"
        return await self._write_in_thread(key, delete, limit, consistency, lane)

    def _find_missing_logs(self) -> tuple[bool, ...]:
        """Return for each log whether this handle's session needs more of it than the home has."""
        return tuple(map(gt, self._observed(), self._at_replica(self._replica)._observed()))

    def _name_lane(self, consistency: str | None) -> Hashable:
        return self._is_stronger(consistency), self._find_missing_logs()

    def _has_write_in_thread(self, key: Any) -> bool:
        threads, line = self._get_threads(), self._name_line(key)
        return threads.has_line(line) or threads.has_line((id(self), line))

    async def _write_in_thread(
        self,
        key: Any,
        write: Callable[..., int],
        timeout: Duration | None,
        consistency: str | None,
        lane: Hashable = None,
    ) -> int:
        """Write in steps, so that a wait for other replicas delays as few writes as possible.

        A cancellation drops the write while the home catches up. The key's next write does not wait
        until this one has reached all replicas.
        """
        limit = None if timeout is None else check_write_timeout(timeout)
        is_stronger, missing = self._is_stronger(consistency), self._find_missing_logs()
        catches_up, is_prepared = is_stronger and not self._is_ordered, False

        def prepare(left: float) -> None:
            nonlocal is_prepared
            with contextlib.suppress(StoreFullError):
                if self._is_usable:  # otherwise, a deletion needs a substitute
                    self._await_copy(consistency if catches_up else None, left)
                    is_prepared = True

        def commit(left: float) -> tuple[int, Callable[[float], None] | None]:
            version = write(timeout=left, consistency=None if is_prepared else consistency)
            if is_stronger and is_prepared:
                state = "The change is in the log, and will be applied"
                spread = partial(self._await_everywhere, self._observed(), key, state)
                try:
                    spread(0)  # usually succeeds, which saves a second trip to a thread
                except DSMError:
                    return version, spread
            return version, None

        threads, line = self._get_threads(), self._name_line(key)
        # A session that is ahead of the home delays only the writes of its own handle.
        lines = [(id(self), line), None if any(missing) else line]
        version, spread = await threads.submit(
            commit, limit, lines, lane=lane or (catches_up, missing), prepare=prepare
        )
        if spread is not None:
            try:
                await threads.finish(spread, limit, "all replicas")
            except DSMError as error:
                error.outcome = "committed"
                raise
        if is_stronger:
            locked_updates.note_catch_up(self)  # for the locks of the loop's thread
        return version

    # ---- deleting while the home replica is closed or has no memory to catch up -----------------

    def _substitutes(self) -> list[ReplicatedRegion]:
        """Return handles of the other open, reachable replicas, which continue this session."""
        home, found = self.home, []
        for replica, node in enumerate(self.members):
            other = self._at_replica(replica)
            *_, is_cut = link_of(self._handle, home, node)
            if replica != self._replica and other._is_usable and not is_cut:
                other._require(self._observed())
                found.append(other)
        return found

    def _home_or_substitute(self) -> ReplicatedRegion:
        """Return this handle, or a substitute while the home is closed for a repair."""
        if self._is_usable:
            return self
        if not self.lag()[self._replica].lost:
            try:
                self._await_required()
                return self
            except StoreFullError:
                pass
        return next(iter(self._substitutes()), self)

    def _remove(
        self, remove: Callable[[ReplicatedRegion], T], error: StoreFullError | None = None
    ) -> T:
        """Call `remove` with the first replica that has memory for it.

        Args:
            remove: Deletes keys through the handle that it gets.
            error: The error of an attempt at the home, if the caller has made one.
        """
        if error is None and self._home_or_substitute() is self:
            try:
                return remove(self)
            except StoreFullError as full:
                error = full
        if error is not None and error.outcome not in ("unchanged", "partial"):
            raise error
        for other in self._substitutes():
            try:
                return remove(other)
            except StoreFullError as full:
                if full.outcome != "unchanged":
                    raise
                error = error or full
            finally:
                self._require(other._observed())
        if error is None:  # the substitute has been closed meanwhile
            return remove(self)
        raise error

    def popitem(self) -> tuple[Any, Any]:
        """Remove an arbitrary entry and return its (key, value). See `Region.popitem`."""
        return self._remove(Region.popitem)

    def clear(self, *, prefix: Prefix | None = None) -> None:
        """Remove every key that is present throughout the call. See `Region.clear`."""
        self._remove(methodcaller("_clear_at_home", prefix))

    def _clear_at_home(self, prefix: Prefix | None) -> None:
        super().clear(prefix=prefix)

    # ---- operations that need a total order -----------------------------------------------------

    def _require_order(self, operation: str) -> None:
        if not self._is_ordered:
            raise UsageError(
                f"{operation} needs a total order of changes, which region {self.name!r} at level "
                f"{self.consistency!r} does not have; use a strong or a sequential region"
                + (", or region.lock(key)" if self.consistency == "causal" else "")
            )

    def _is_stronger(self, level: str | None) -> bool:
        level = check_level(level)
        return level is not None and LEVELS.index(level) < LEVELS.index(self.consistency)

    def pop(self, key: Any, default: Any = _MISSING, *, consistency: str | None = None) -> Any:
        """Remove a key. This is atomic only in a sequential region.

        At weaker levels it is a read and a delete, so two callers may get the same value.

        Args:
            key: The key to remove.
            default: The result if the key is absent.
            consistency: Overrides the region's level for this call.

        Returns:
            The key's value, or `default`.

        Raises:
            KeyNotFoundError: If the key is absent and no default is given.
            UsageError: If a stronger level is requested from a causal or eventual region.
        """
        return self._remove(methodcaller("_pop_at_home", key, default, consistency))

    def _pop_at_home(self, key: Any, default: Any, consistency: str | None) -> Any:
        if self._is_ordered or self._is_stronger(consistency):
            self._require_order(f"pop(consistency={consistency!r})")
            if default is _MISSING:
                return super().pop(key, consistency=consistency)
            return super().pop(key, default, consistency=consistency)
        value = self.get(key, _MISSING)
        if value is _MISSING:
            if default is _MISSING:
                raise KeyNotFoundError(key)
            return default
        try:
            self.delete(key)
        except KeyNotFoundError:  # another thread was faster
            return self.pop(key, default)
        return value

    def setdefault(self, key: Any, default: Any = None, *, consistency: str | None = None) -> Any:
        """Store a value if the key is absent. This is atomic only in a sequential region.

        At weaker levels it is a read and a write, so two callers may both store their values.

        Args:
            key: The key.
            default: The value to store.
            consistency: Overrides the region's level for this call.

        Returns:
            The existing value, or else `default`.

        Raises:
            UsageError: If a stronger level is requested from a causal or eventual region.
        """
        if self._is_ordered or self._is_stronger(consistency):
            self._require_order(f"setdefault(consistency={consistency!r})")
            return super().setdefault(key, default, consistency=consistency)
        value = self.get(key, _MISSING)
        if value is _MISSING:
            self.put(key, default)
            return default
        return value

    def apply(
        self,
        key: Any,
        function: Callable[[Any], Any],
        *,
        default: Any = _MISSING,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Replace a value atomically with `function(value)`.

        Args:
            key: The key.
            function: Computes the new value. It runs again after a conflict.
            default: The value to start from if the key is absent.
            timeout: As for `Region.apply`.
            consistency: Overrides the region's level for this call.

        Returns:
            The new value and its version.

        Raises:
            UsageError: If the region is causal or eventual.
        """
        self._require_order("apply()")
        initial = {} if default is _MISSING else {"default": default}
        return super().apply(key, function, timeout=timeout, consistency=consistency, **initial)

    def transaction(self, *, timeout: Duration | None = None) -> Any:
        """Start a strictly serializable transaction.

        Its reads are strong, and other writers wait while it commits. Its `region(other)` method
        includes other sequential or consensus regions.

        Args:
            timeout: Seconds that the transaction may wait. Defaults to `lock_timeout`.

        Returns:
            A `ConsensusTransaction`.

        Raises:
            UsageError: If the region is causal or eventual.
        """
        self._require_order("a transaction")
        return ConsensusTransaction(self, timeout)

    def _await_copy(self, level: str | None, seconds: float | None) -> None:
        self._await_required(seconds)
        if self._is_stronger(level):
            self.catch_up(seconds)

    @property
    def _place(self) -> str:
        return f"at node {self.home}"

    def __repr__(self) -> str:
        return (
            f"<Region {self.name!r} of cluster {self._handle.name!r}, {self.consistency}, at nodes "
            f"{', '.join(map(str, self.members))}>"
        )


class ResolvingRegion(ReplicatedRegion):
    """An eventual region that retains all concurrent values of a key, its siblings.

    The reading process resolves them with the region's `conflict` rule. A write replaces the
    siblings that its home replica had.
    """

    __slots__ = ("conflict",)

    conflict: str  # imported on use, so that an observer imports no user code

    def _resolve(self, key: Any, siblings: list[tuple[int, Any]]) -> tuple[Any, int]:
        if len(siblings) == 1:
            return siblings[0][1], siblings[0][0]
        found = _as_siblings(siblings)
        try:
            return chooser(self.conflict)(list(found)), found[-1].stamp
        except Exception as error:
            clocks = ", ".join(str(sibling.vector_clock) for sibling in found)
            raise ConflictError(
                f"{key!r} of region {self.name!r} has {len(found)} concurrent values, and choosing "
                f"one raised {type(error).__name__}: {error}. Their clocks are {clocks}. Read them "
                f"with siblings(), and put the resolved value",
                siblings=tuple(found),
            ) from error

    def siblings(self, key: Any) -> list[Sibling]:
        """Read all concurrent values of a key.

        Args:
            key: The key to read.

        Returns:
            The values that no other write has replaced, oldest first. Empty if the key is absent.
        """
        return _as_siblings(super().get(key) or ())

    def get(self, key: Any, default: Any = None, *, consistency: str | None = None) -> Any:
        """Return the resolved value of a key, or `default` if the key is absent.

        Raises:
            ConflictError: If the conflict function cannot be imported, or raises.
        """
        found = super().get(key, consistency=consistency)
        return default if found is None else self._resolve(key, found)[0]

    def get_versioned(self, key: Any, *, consistency: str | None = None) -> tuple[Any, int]:
        """Return the resolved value of a key and the timestamp of its latest sibling."""
        value, version, parts = self._merged(key, consistency)
        note_shown(self, key, version, parts)
        return value, version

    def _merged(self, key: Any, level: str | None) -> tuple[Any, int, Any]:
        siblings = super().get_versioned(key, consistency=level)[0]
        return *self._resolve(key, siblings), [stamp for stamp, _ in siblings]

    def _get_prepared(self, key: Any, default: Any) -> Any:
        found = super()._get_prepared(key, None)
        return default if found is None else self._resolve(key, found)[0]

    def _merge_prepared(self, key: Any) -> tuple[Any, int, Any]:
        siblings = super()._merge_prepared(key)[0]
        return *self._resolve(key, siblings), [stamp for stamp, _ in siblings]

    def __getitem__(self, key: Any) -> Any:
        return self._resolve(key, super().__getitem__(key))[0]

    def get_many(
        self, keys: Any, default: Any = None, *, consistency: str | None = None
    ) -> list[Any]:
        """Return the resolved value of each key, or `default` where a key is absent."""
        key_list = list(keys)
        found = zip(key_list, super().get_many(key_list, consistency=consistency), strict=True)
        return [default if each is None else self._resolve(key, each)[0] for key, each in found]

    def add(
        self,
        key: Any,
        delta: Count = 1,
        *,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Raise `UsageError`, because counters need a region in which the last write wins."""
        raise UsageError(
            f"cannot add() in region {self.name!r}: it keeps concurrent values; use a region with "
            f"conflict={LAST!r}"
        )

    def view(self, key: Any, *, consistency: str | None = None) -> Any:
        """Raise `UsageError`, because a resolved value is not stored in shared memory."""
        raise UsageError(
            f"cannot view() in region {self.name!r}: it keeps concurrent values; use get()"
        )


def first_written(siblings: list[Sibling]) -> Any:
    """Resolve a conflict for "first_write_wins"."""
    return siblings[0].value


def named(setting: str, name: str) -> Callable[..., Any]:
    """Import the function or class "module:name" for a setting, or raise `UsageError`."""
    module, _, path = name.partition(":")
    try:
        found: Any = importlib.import_module(module)
        for part in path.split("."):
            found = getattr(found, part)
    except (ImportError, AttributeError, ValueError) as error:
        raise UsageError(f"cannot import {setting}={name!r} in this process: {error}") from error
    if not callable(found):
        raise UsageError(f"{setting}={name!r} is not callable; name a function or a class")
    function: Callable[..., Any] = found
    return function


def chooser(name: str) -> Callable[[list[Sibling]], Any]:
    """Return the conflict function of that name, or raise `UsageError`."""
    return first_written if name == FIRST else named("conflict", name)


def chooser_name(conflict: Any) -> str:
    """Validate a `conflict` setting and return its stored name, which is "" for the default."""
    conflict = as_text(as_choice(conflict, (LAST, FIRST)))
    if conflict is None or conflict == LAST:
        return ""
    if callable(conflict):
        module = conflict.__module__.replace("__mp_main__", "__main__")  # of `multiprocessing`
        conflict = f"{module}:{getattr(conflict, '__qualname__', conflict)}"
    if type(conflict) is not str or (conflict != FIRST and ":" not in conflict):
        raise UsageError(
            f"conflict must be {LAST!r}, {FIRST!r}, or a function that other processes can import "
            f'("module:function"), not {conflict!r}'
        )
    if is_async(chooser(conflict)):
        raise UsageError(
            f"cannot use conflict={conflict!r}: no read awaits an `async def` function; define it "
            "with `def`"
        )
    return conflict


def interval_microseconds(seconds: Any) -> int | None:
    """Convert an `anti_entropy_interval` to its stored form. Infinity means no rounds."""
    seconds = check_seconds("anti_entropy_interval", seconds)
    return None if seconds == math.inf else max(1, round(min(seconds, 1e12) * 1e6))


def open_replicated(
    handle: Handle,
    name: str,
    number: int,
    copies: int,
    pickles: bool,
    group_size: int,
    choice: str,
    kind: type[ReplicatedRegion] = ReplicatedRegion,
) -> ReplicatedRegion:
    """Open an existing replicated region at this process's home.

    A node's home is its own replica. Any other process picks one by its pid.
    """
    region = (ResolvingRegion if choice else kind)(handle, name, number, copies, pickles)
    region._join_group(number, os.getpid() % group_size)
    node = handle.participant - 1
    if 0 <= node < NODES_MAX:
        region._join_group(number, region._home_of(node))
    if isinstance(region, ResolvingRegion):
        region.conflict = choice
    return region
