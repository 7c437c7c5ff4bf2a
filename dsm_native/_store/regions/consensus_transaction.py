"""Transactions over sequential and consensus regions, by two-phase commit.

The committing thread is the coordinator, and each region of the transaction is a participant. In
the first phase a record with all writes enters each region's log. The region then waits, so the
coordinator can validate its reads. One store decides for all regions. csrc/replica/prepared.h
describes the records and the effects of a kill.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple, cast

from dsm_native._base.entropy import chance
from dsm_native._base.validation import OWN_REGIONS, check_lock_timeout
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Duration
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.regions.transaction import ReadValues
from dsm_native._native.replication.replica import ReplicaCore
from dsm_native._native.waiting import version_of
from dsm_native._store.regions.hidden import hidden_region
from dsm_native._store.regions.transaction import TransactionBlock, TransactionSteps
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    ReplicaBehindError,
    TransactionAbortedError,
    UsageError,
    VersionConflictError,
)

DECISIONS = OWN_REGIONS + "decisions"
REGIONS_MAX = 48
_MISSING = object()


class _Read(NamedTuple):
    """A read key, with the home replica's own version and the version that users see."""

    key: Any
    local: int
    version: int


class TwoPhaseCommit:
    """The state of one transaction across its regions, and its commit."""

    def __init__(self, handle: Handle, timeout: Duration | None, blocking: bool) -> None:
        self.handle = handle
        self.timeout = (
            handle.lock_timeout if timeout is None else check_lock_timeout(timeout, "timeout")
        )
        self.blocking = blocking
        self.views: dict[int, ConsensusView] = {}
        self.thread = threading.get_ident()
        self.state = "open"
        self.error: TransactionAbortedError | None = None
        self.versions: dict[tuple[str, Any], int] = {}
        self.read_values = ReadValues()

    @property
    def reads(self) -> dict[tuple[str, Any], int]:
        return {
            (view._target.name, read.key): read.version
            for view in self.views.values()
            for read in view._known.values()
        }

    def ready(self) -> None:
        """Raise UsageError unless the transaction is open and belongs to this thread."""
        if self.state != "open":
            ended = f"cannot use the transaction: it has ended ({self.state}); start another one"
            raise UsageError(ended) from self.error
        if threading.get_ident() != self.thread:
            raise UsageError(
                "cannot use the transaction: it belongs to another thread; start one per thread"
            )

    def fail(self, error: TransactionAbortedError) -> None:
        self.state, self.error = "aborted", error
        raise error

    def revalidate(self) -> None:
        """Abort the transaction if its reads no longer form one consistent state."""
        for view in self.views.values():
            if (end := view._target._log_progress()[0]) != view._seen:
                view._target.catch_up()
                view._compare()
                view._seen = end

    def commit(self) -> None:
        self.ready()
        words = decisions(self.handle)
        number = chance.getrandbits(62)
        undecided = words.put(number, -os.getpid(), if_version=0)
        try:
            stamps = self._prepare(words, number)
            words.put(number, (1 << len(self.views)) - 1, if_version=undecided)
            self.state = "committed"
            for region, stamp in stamps:
                region._require((stamp,))  # the next call sees it
        except VersionConflictError:
            self.fail(
                TransactionAbortedError(
                    "cannot commit the transaction: a waiting caller aborted it because the "
                    "decision took too long. Nothing was changed; transact() retries"
                )
            )
        finally:
            if self.state != "committed":
                self.state = (
                    "committed" if abort_unless_committed(words, number, undecided) else "aborted"
                )

    def _prepare(self, words: RegionCore, number: int) -> list[tuple[ReplicaCore, int]]:
        stamps: list[tuple[ReplicaCore, int]] = []
        end = time.monotonic() + self.timeout
        for place, (_, view) in enumerate(sorted(self.views.items())):
            left = max(0.0, end - time.monotonic())
            writes = b"".join(write for _, write in view._writes.values())
            try:
                stamp = view._target._prepare_commit(
                    writes, number, words._number, place, self.blocking, left
                )
            except ReplicaBehindError as error:
                late = f"region {view._target.name!r} was not ready within {self.timeout:.3g} s"
                raise ReplicaBehindError(
                    f"{late}. Nothing was changed; see cluster.links and region.lag()"
                    + view._target._describe_stopped(),
                    replica=error.replica,
                    node=error.node,
                    records=error.records,
                ) from None
            stamps.append((view._home, stamp))
            view._compare()
            for name, (key, write) in view._writes.items():
                if write != name:
                    self.versions[view._target.name, key] = stamp
        return stamps


class ConsensusView(TransactionSteps):
    """One region within a transaction, with item access, `get`, `put`, `delete` and `add`.

    Reads see the transaction's own writes. A value is encoded when it is written, so later changes
    to the object have no effect. A view has no iteration and no length.
    """

    def __init__(self, target: ReplicaCore, core: TwoPhaseCommit) -> None:
        self._home = target
        self._target = target = cast(Any, target)._home_or_substitute()
        self._core = core
        self._seen = target._log_progress()[0]  # the end of the log at the last validation
        # Indexed by the encoded delete of the key, which identifies it.
        self._known: dict[bytes, _Read] = {}
        self._writes: dict[bytes, tuple[Any, bytes]] = {}

    def _compare(self) -> None:
        """Abort the transaction if a key that it has read in this region has changed."""
        for key, local, version in self._known.values():
            if version_of(self._target, key) != local:
                self._changed(key, version)

    def _changed(self, key: Any, expected: int) -> None:
        name = self._target.name
        try:  # read the home replica directly: the region may be waiting for this transaction
            found = self._target.get_versioned(key, consistency="sequential")[1]
        except KeyNotFoundError:
            found = 0
        self._core.fail(
            TransactionAbortedError(
                f"the transaction was aborted: {key!r} of region {name!r} was changed after the "
                f"transaction had read it. Nothing was changed; transact() retries",
                key=key,
                region=name,
                expected=expected,
                version=found,
            )
        )

    def _read(self, name: bytes, key: Any) -> Any:
        while True:
            local = version_of(self._target, key)
            try:
                value, version = self._target.get_versioned(key, consistency="strong")
            except KeyNotFoundError:
                value, version = _MISSING, 0
            if version_of(self._target, key) == local:
                break
        if self._known.setdefault(name, _Read(key, local, version)).local != local:
            self._changed(key, self._known[name].version)
        self._core.revalidate()
        if self._target is not self._home:
            self._home._require(self._target._observed())
        return value

    def get(self, key: Any, default: Any = None) -> Any:
        """Read a key.

        Args:
            key: The key.
            default: The result for a missing key.

        Returns:
            The value, or `default`.

        Raises:
            TransactionAbortedError: If a key that the transaction read earlier has changed.
        """
        self._core.ready()
        name = self._target._encode_write(key, None, True)
        _, write = self._writes.get(name, (key, b""))
        if write == name:
            return default
        value = self._target._decode_write(write) if write else self._read(name, key)
        if value is _MISSING:
            return default
        self._watch(key, value)
        return value

    def _watch(self, key: Any, value: Any) -> None:
        name = self._target._encode_write(key, None, True)
        self._core.read_values.watch((self._target.name, name), self._target.name, key, value)

    def put(self, key: Any, value: Any) -> None:
        """Store a value when the transaction commits.

        Args:
            key: The key.
            value: The value, which is encoded now.
        """
        self._core.ready()
        name = self._target._encode_write(key, None, True)
        self._writes[name] = key, self._target._encode_write(key, value)
        self._core.read_values.note_write((self._target.name, name), value)

    def delete(self, key: Any) -> None:
        """Delete a key when the transaction commits.

        Args:
            key: The key.

        Raises:
            KeyNotFoundError: If the key is missing.
        """
        self[key]
        self._discard(key)

    def _discard(self, key: Any) -> None:
        name = self._target._encode_write(key, None, True)
        self._writes[name] = key, name
        self._core.read_values.note_write((self._target.name, name), None)


class ConsensusTransaction(TransactionBlock, ConsensusView):
    """A transaction over sequential and consensus regions, and a view of the first of them.

    The region's `transaction` method returns it. As a context manager it commits at the end of the
    block, or discards its writes if the block raises.
    """

    def __init__(
        self, region: ReplicaCore, timeout: Duration | None = None, *, blocking: bool = False
    ) -> None:
        super().__init__(region, TwoPhaseCommit(region._handle, timeout, blocking))
        self._core.views[region._number] = self

    def region(self, region: ReplicaCore) -> ConsensusView:
        """Add another region to the transaction.

        Args:
            region: A sequential or consensus region of the same cluster handle.

        Returns:
            The view of that region within this transaction.

        Raises:
            UsageError: If the region cannot take part, or the transaction has 48 regions already.
        """
        ordered = isinstance(region, ReplicaCore) and region._is_ordered
        if not ordered or region._handle is not self._core.handle:
            raise UsageError(
                f"cannot add {region!r} to the transaction: a transaction spans either strong "
                "regions, or sequential and consensus regions, of one handle; use a separate one"
            )
        if self._core.blocking and region.consistency == "sequential":
            raise UsageError(f"{region!r} has no abort(); begin the transaction without blocking=")
        if region._number not in self._core.views:
            if len(self._core.views) == REGIONS_MAX:
                raise UsageError(
                    f"a transaction can span at most {REGIONS_MAX} regions; "
                    "split it, or store the keys in fewer regions"
                )
            self._core.views[region._number] = ConsensusView(region, self._core)
        view: ConsensusView = self._core.views[region._number]
        return view


def abort_unless_committed(words: RegionCore, number: int, undecided: int) -> bool:
    """Abort the transaction if it is undecided. Return whether it is committed."""
    try:
        words.delete(number, if_version=undecided)
    except KeyNotFoundError:
        return False  # aborted by another process
    except VersionConflictError:
        return bool(words.get(number, 0) > 0)  # an interrupt came just after the decision
    return False


@contextlib.contextmanager
def held(handle: Handle, regions: list[ReplicaCore]) -> Iterator[None]:
    """Pause these regions within the block, each with all or none of every transaction.

    The regions wait for an empty transaction. LockTimeoutError is raised at the end of the block if
    a waiting caller has aborted it.
    """
    words = decisions(handle)
    number = chance.getrandbits(62)
    undecided = words.put(number, -os.getpid(), if_version=0)
    try:
        for place, region in enumerate(regions):
            region._prepare_commit(b"", number, words._number, place, False, None)
        yield
        if number not in words:
            raise LockTimeoutError(
                "checkpoint failed: the pause on transactional regions expired before the "
                "snapshot point was set; retry the checkpoint"
            )
    finally:
        abort_unless_committed(words, number, undecided)


def decisions(handle: Handle) -> RegionCore:
    """Return the decisions by transaction number: a bit per region, or else -pid if undecided."""
    return hidden_region(handle, DECISIONS)
