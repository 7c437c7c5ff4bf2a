"""Transactions over regions with one ordered log, sequential or agreed, by two-phase commit.

Whoever commits is the coordinator, and each region that the transaction touches takes part. First,
region after region, a record with all writes enters the log; the region then waits, so what was
read can be compared with what there is. One store decides for all. csrc/replica/prepared.h has the
rest, and what follows from a kill.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from dsm_native._base.entropy import chance
from dsm_native._base.validation import OWN_REGIONS, check_lock_timeout
from dsm_native._native.handle import Handle
from dsm_native._native.region import RegionCore
from dsm_native._native.replica import ReplicaCore
from dsm_native._native.waiting import version_of
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    ReplicaBehindError,
    TransactionAbortedError,
    UsageError,
    VersionConflictError,
)
from dsm_native.regions.hidden import hidden_region
from dsm_native.regions.transaction import TransactionBlock, TransactionSteps

DECISIONS = OWN_REGIONS + "decisions"
REGIONS_MAX = 48
_MISSING = object()


class _Read(NamedTuple):
    """What was read: the home copy's own version of the object, and the one that users know."""

    key: Any
    local: int
    version: int


class TwoPhaseCommit:
    """What a transaction has read and will write, and its commit."""

    def __init__(self, handle: Handle, timeout: float | None, blocking: bool) -> None:
        self.handle = handle
        self.timeout = (
            handle.lock_timeout if timeout is None else check_lock_timeout(timeout, "timeout")
        )
        self.blocking = blocking
        self.views: dict[int, AgreedView] = {}
        self.thread = threading.get_ident()
        self.state = "open"
        self.error: TransactionAbortedError | None = None
        self.versions: dict[tuple[str, Any], int] = {}

    @property
    def reads(self) -> dict[tuple[str, Any], int]:
        return {
            (view.target.name, read.key): read.version
            for view in self.views.values()
            for read in view.known.values()
        }

    def ready(self) -> None:
        """UsageError unless it is open, and this thread's."""
        if self.state != "open":
            ended = f"the transaction has ended ({self.state}); begin another one"
            raise UsageError(ended) from self.error
        if threading.get_ident() != self.thread:
            raise UsageError("the transaction belongs to another thread; begin one in each")

    def fail(self, error: TransactionAbortedError) -> None:
        self.state, self.error = "aborted", error
        raise error

    def look_again(self) -> None:
        """Aborts it if what it has read is no longer there, and so was not there together."""
        for view in self.views.values():
            if (end := view.target.progress()[0]) != view.seen:
                view.target.catch_up()
                view.compare()
                view.seen = end

    def commit(self) -> None:
        self.ready()
        words = decisions(self.handle)
        number = chance.getrandbits(62)
        undecided = words.put(number, 0, if_version=0)
        try:
            stamps = self._prepare(words, number)
            words.put(number, (1 << len(self.views)) - 1, if_version=undecided)
            self.state = "committed"
            for region, stamp in stamps:
                region.owe((stamp,))  # the next call sees it
        except VersionConflictError:
            self.fail(
                TransactionAbortedError(
                    "the regions did not wait longer for a decision. Nothing was changed; "
                    "transact() tries again"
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
            writes = b"".join(write for _, write in view.writes.values())
            try:
                stamp = view.target.prepare(
                    writes, number, words.number, place, self.blocking, left
                )
            except ReplicaBehindError as error:
                late = f"region {view.target.name!r} was not ready within {self.timeout:.3g} s"
                raise ReplicaBehindError(
                    f"{late}. Nothing was changed; see cluster.links and region.lag()",
                    seat=error.seat,
                    node=error.node,
                    records=error.records,
                ) from None
            stamps.append((view.target, stamp))
            view.compare()
            for name, (key, write) in view.writes.items():
                if write != name:
                    self.versions[view.target.name, key] = stamp
        return stamps


class AgreedView(TransactionSteps):
    """One region as a transaction sees it: item access, `get`, `put`, `delete`, `add`, ….

    Reads show the transaction's own writes first. Values written are encoded at once: changing them
    later changes nothing. There is no iteration and no length: a transaction is over keys.
    """

    def __init__(self, target: ReplicaCore, core: TwoPhaseCommit) -> None:
        self.target = target
        self.core = core
        self.seen = target.progress()[0]  # the end of its log when the reads were compared last
        # By the key's name, which is the write that removes it.
        self.known: dict[bytes, _Read] = {}
        self.writes: dict[bytes, tuple[Any, bytes]] = {}

    def compare(self) -> None:
        """Aborts the transaction if something that it has read here has changed."""
        for key, local, version in self.known.values():
            if version_of(self.target, key) != local:
                self._changed(key, version)

    def _changed(self, key: Any, expected: int) -> None:
        name = self.target.name
        try:  # as the home's copy has it: the region may wait for this very transaction
            found = self.target.get_versioned(key, consistency="sequential")[1]
        except KeyNotFoundError:
            found = 0
        self.core.fail(
            TransactionAbortedError(
                f"{key!r} of region {name!r} was changed by another after the transaction had read "
                f"it. Nothing was changed; transact() tries again",
                key=key,
                region=name,
                expected=expected,
                version=found,
            )
        )

    def _read(self, name: bytes, key: Any) -> Any:
        while True:
            local = version_of(self.target, key)
            try:
                value, version = self.target.get_versioned(key, consistency="strong")
            except KeyNotFoundError:
                value, version = _MISSING, 0
            if version_of(self.target, key) == local:
                break
        if self.known.setdefault(name, _Read(key, local, version)).local != local:
            self._changed(key, self.known[name].version)
        self.core.look_again()
        return value

    def get(self, key: Any, default: Any = None) -> Any:
        """The value of the key, or `default`.

        TransactionAbortedError if what the transaction read before is no longer there.
        """
        self.core.ready()
        name = self.target.encode_write(key, None, True)
        _, write = self.writes.get(name, (key, b""))
        if write == name:
            return default
        value = self.target.written(write) if write else self._read(name, key)
        return default if value is _MISSING else value

    def put(self, key: Any, value: Any) -> None:
        """The key will hold the value as it is now, if the transaction commits."""
        self.core.ready()
        name = self.target.encode_write(key, None, True)
        self.writes[name] = key, self.target.encode_write(key, value)

    def delete(self, key: Any) -> None:
        """The key will be gone, if the transaction commits. KeyNotFoundError if it is absent."""
        self[key]
        name = self.target.encode_write(key, None, True)
        self.writes[name] = key, name


class AgreedTransaction(TransactionBlock, AgreedView):
    """Made by `transaction` of a sequential or agreed region; itself a view of that region.

    As a context manager it commits at the end of the block, and discards if the block raises.
    """

    def __init__(
        self, region: ReplicaCore, timeout: float | None = None, *, blocking: bool = False
    ) -> None:
        super().__init__(region, TwoPhaseCommit(region.handle, timeout, blocking))
        self.core.views[region.number] = self

    def region(self, region: ReplicaCore) -> AgreedView:
        """The view of another such region of the same cluster within this transaction."""
        ordered = isinstance(region, ReplicaCore) and region.ordered
        if not ordered or region.handle is not self.core.handle:
            raise UsageError(
                f"{region!r} cannot take part: a transaction is over sequential and agreed regions "
                f"of one handle, or over strong ones"
            )
        if self.core.blocking and region.consistency == "sequential":
            raise UsageError(f"{region!r} has no abort(); begin the transaction without blocking=")
        if region.number not in self.core.views:
            if len(self.core.views) == REGIONS_MAX:
                raise UsageError(f"a transaction is over {REGIONS_MAX} regions at most")
            self.core.views[region.number] = AgreedView(region, self.core)
        view: AgreedView = self.core.views[region.number]
        return view


def abort_unless_committed(words: RegionCore, number: int, undecided: int) -> bool:
    """Ends what is undecided; whether the transaction is committed."""
    try:
        words.delete(number, if_version=undecided)
    except KeyNotFoundError:
        return False  # by another
    except VersionConflictError:
        return bool(words.get(number, 0))  # an interrupt came just after the decision
    return False


@contextlib.contextmanager
def held(handle: Handle, regions: list[ReplicaCore]) -> Iterator[None]:
    """Within the block these regions stand still, with all of each transaction or nothing:
    they wait for one that changes nothing.

    LockTimeoutError at the end, if they did not wait so long.
    """
    words = decisions(handle)
    number = chance.getrandbits(62)
    undecided = words.put(number, 0, if_version=0)
    try:
        for place, region in enumerate(regions):
            region.prepare(b"", number, words.number, place, False, None)
        yield
        if number not in words:
            raise LockTimeoutError("the regions did not stand still so long; try again")
    finally:
        abort_unless_committed(words, number, undecided)


def decisions(handle: Handle) -> RegionCore:
    """Of transactions: number -> 0, undecided; or a bit for each region that has to write."""
    return hidden_region(handle, DECISIONS)
