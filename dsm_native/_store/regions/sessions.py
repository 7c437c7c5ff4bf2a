"""Sessions: calls that see their own past, whichever replica they read.

A session has a vector clock for each region, stored as a tuple with one timestamp per log. A
replica has such a clock too, so one comparison shows whether it has all that the session has seen.
The threads of a process share their home and the clocks that the process has received.

    a token                           the clocks of all regions, which the application passes on
    attach_clocks()                   the clocks that accompany tasks, results and queue items
    publish_clocks(), merge_clocks()  the clocks that are recorded for a lock or an event

Every node imports this module, so its large dependencies are imported on use.
"""

from __future__ import annotations

import contextlib
import struct
from _blake2 import blake2b  # importing hashlib would load OpenSSL into every node
from typing import TYPE_CHECKING, Any, Protocol, cast

from dsm_native._base.validation import OWN_REGIONS, check_node
from dsm_native._native.cluster.handle import Handle, handles
from dsm_native._native.cluster.members import sizes
from dsm_native._native.parsing import Count, Duration, Size
from dsm_native._native.primitives.sync import BINARY_SEMAPHORE, on_handover
from dsm_native._native.regions.reader import LEVELS
from dsm_native._native.replication import locked_updates
from dsm_native._native.replication.groups import any_stamps, open_group
from dsm_native._native.replication.replica import ReplicaCore
from dsm_native._native.replication.vector_clock import merge_stamps
from dsm_native._native.stalls import is_in_step, raise_stall
from dsm_native._native.tasks.mailbox import SEEN
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.regions.region import Region
from dsm_native._stored import stably_named
from dsm_native.exceptions import (
    KeyNotFoundError,
    LimitError,
    LockTimeoutError,
    NoReplicasAvailableError,
    ReplicaBehindError,
    StoreFullError,
    UsageError,
    VersionConflictError,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import EllipsisType

    from dsm_native._store.attached import ClusterLike
    from dsm_native._store.regions.replicated import ReplicatedRegion

Stamps = dict[int, tuple[int, ...]]  # by the number of the region

REGION = OWN_REGIONS + "handovers"
_STEP_WAIT_S = 0.05  # a replica that is merely busy must not make other tasks run
SWEEP_EVERY = 8  # new handover records per sweep; about this many old ones stay in a stripe
# In a handover record, this region number marks that the next holder must act as after a death.
_UNRELEASED = 0xFFFF
_ENTRY = struct.Struct("<HB")  # number of the region, count of stamps
_SIGNATURE_BYTES = 8


class Replica(Protocol):
    """A replica that sessions track: a `ReplicatedRegion`, or an application in etcd."""

    @property
    def _number(self) -> int: ...
    @property
    def consistency(self) -> str: ...
    def _observed(self) -> tuple[int, ...]: ...
    def _needs_handover(self) -> bool: ...
    def _log_ends(self) -> tuple[int, ...]: ...
    def _require(self, stamps: tuple[int, ...]) -> None: ...


class SessionClocks:
    """The vector clocks that a set of region handles has seen or received."""

    def __init__(self) -> None:
        self._regions: dict[int, Replica] = {}
        self._pending: Stamps = {}  # received for regions that are not open here
        self._sought: set[int] = set()  # pending regions that `open_all` has looked for
        self._needs_all_logs = False  # those regions must also apply their complete logs
        self.sessions: list[SessionClocks] = []  # those with their own home share our handovers

    def intern(self, region: ReplicatedRegion) -> ReplicatedRegion:
        """Return the first handle opened for this region, which holds the pending clock."""
        first = cast("ReplicatedRegion", self._regions.setdefault(region._number, region))
        if first is region:
            self.add(region)
        return first

    def add(self, region: Replica) -> None:
        """Track a region that was just opened."""
        self._regions[region._number] = region
        stamps = self._pending.pop(region._number, None)
        if stamps is not None:
            region._require(stamps)
        if self._needs_all_logs and region.consistency != "eventual":
            region._require(region._log_ends())

    def stamps(self, eventual: bool) -> Stamps:
        """Return the clocks by region. Handovers leave out `eventual` regions; tokens do not."""
        found = dict(self._pending)
        for number, region in list(self._regions.items()):
            if eventual or region.consistency != "eventual":
                stamps = region._observed()
                if any(stamps):
                    found[number] = stamps
        for session in list(self.sessions):
            for number, stamps in session.stamps(eventual).items():
                found[number] = merge_stamps(found.get(number, ()), stamps)
        return found

    def needs_handover(self, handle: Handle) -> bool:
        """Return False if every replica covers the clocks, so that a message needs none of them."""
        if self._pending and not self._sought.issuperset([*self._pending]):
            self._sought.update(self._pending)
            with contextlib.suppress(LockTimeoutError):
                self.open_all(handle)
        if self._pending:
            return True
        for region in [*self._regions.values()]:
            if region._needs_handover():
                return True
        return bool(self.sessions) and any(each.needs_handover(handle) for each in self.sessions[:])

    def require(self, stamps: Stamps) -> None:
        """Make the next call on each region wait until its home covers these clocks."""
        for number, incoming in stamps.items():
            region = self._regions.get(number)
            if region is None:
                self._pending[number] = merge_stamps(self._pending.get(number, ()), incoming)
            else:
                region._require(incoming)
        for session in list(self.sessions):
            session.require(stamps)

    def open_all(self, handle: Handle) -> None:
        """Open every causal and sequential region that the program has not opened."""
        from dsm_native._store.regions.consensus import ConsensusRegion
        from dsm_native._store.regions.replicated import ReplicatedRegion, open_replicated

        for number, name in enumerate(handle.region_names()):
            if number not in self._regions:
                _, copies, pickles, level, size, *_, protocol = open_group(
                    handle, name, 1, True, 0, (), 0, ""
                )
                if LEVELS[level] in ("sequential", "causal"):
                    kind = ConsensusRegion if protocol else ReplicatedRegion
                    region = open_replicated(handle, name, number, copies, pickles, size, "", kind)
                    self.intern(region)

    def is_everywhere(self, handle: Handle, stamps: Stamps) -> bool:
        """Return True if every replica covers these clocks."""
        if stamps.keys() - [*self._regions]:
            self.open_all(handle)
        return all(
            isinstance(region := self._regions.get(number), ReplicaCore) and region._all_have(row)
            for number, row in stamps.items()
        )

    def await_everywhere(self, handle: Handle, stamps: Stamps) -> None:
        """Wait until every replica covers these clocks. The step of a coroutine stalls instead."""
        self.open_all(handle)
        limit = _STEP_WAIT_S if is_in_step() else None
        for number, row in stamps.items():
            if isinstance(region := self._regions.get(number), ReplicaCore):
                detail = "The handover could not be recorded either"
                try:
                    region._await_everywhere(row, "a handover", detail, limit)
                except ReplicaBehindError as error:
                    if is_in_step():
                        raise_stall(handle, error)
                    raise

    def withdraw_abandoned(self) -> None:
        """Withdraw the requests that dead processes have left in the open consensus regions."""
        from dsm_native._store.regions.consensus import ConsensusRegion

        for region in list(self._regions.values()):
            if isinstance(region, ConsensusRegion):
                region._withdraw_abandoned()

    def require_all(self) -> None:
        """Treat every record in the logs as seen, unless it is behind a cut link."""
        self._needs_all_logs = True
        for region in list(self._regions.values()):
            if region.consistency != "eventual":
                region._require(region._log_ends())
        for session in list(self.sessions):
            session.require_all()


def process_clocks(handle: Handle) -> SessionClocks:
    """Return the clocks of the regions that this process opened without a session."""
    found: SessionClocks | None = handle.kept.get(SEEN)
    if found is None:
        found = handle.kept.setdefault(SEEN, SessionClocks())
    return found


def _sign(handle: Handle, body: bytes) -> bytes:
    """Add a keyed hash. Tokens return as cookies, and a false timestamp would never be reached."""
    key = sizes(handle)["identity"].to_bytes(8, "little")
    return blake2b(body, digest_size=_SIGNATURE_BYTES, key=key).digest() + body


def _encode_token(handle: Handle, stamps: Stamps) -> bytes:
    parts = []
    for number, row in stamps.items():
        parts += [_ENTRY.pack(number, len(row)), struct.pack(f"<{len(row)}Q", *row)]
    return _sign(handle, b"".join(parts))


def _decode_token(handle: Handle, token: bytes) -> Stamps:
    offset = _SIGNATURE_BYTES
    if not isinstance(token, bytes | bytearray) or token != _sign(handle, token[offset:]):
        raise UsageError(
            f"cannot start the session: after must be a result of token(), but {token!r} was "
            f"modified, or is from another cluster than {handle.name!r} or an earlier run of it"
        )
    stamps: Stamps = {}
    while offset < len(token):
        number, count = _ENTRY.unpack_from(token, offset)
        offset += _ENTRY.size
        stamps[number] = struct.unpack_from(f"<{count}Q", token, offset)
        offset += 8 * count
    return stamps


class Session:
    """A sequence of calls in which every read reflects all earlier writes and reads.

    `Cluster.session` creates it::

        with cluster.session(home=2) as session:
            feed = session.region("feed")  # uses the replica at node 2
            token = session.token()
        with cluster.session(after=token):
            ...  # reads here are no older

    A session with a home takes part in the handovers of its process inside its `with` block. A
    session without one belongs to the whole process. All threads then wait for its `after` token,
    even after the block has ended.
    """

    def __init__(self, cluster: ClusterLike, home: Count | None, after: bytes | None) -> None:
        if home is not None:
            home = check_node(cluster._handle, home, "home")
        self._cluster, self._home = cluster, home  # other nodes take over if that node leaves
        self._process = process_clocks(cluster._handle)
        self._seen = self._process if home is None else SessionClocks()
        if after is not None:
            self._seen.require(_decode_token(cluster._handle, after))

    def region(
        self,
        name: str,
        *,
        consistency: str | None = None,
        replication_factor: Count | None = None,
        allow_pickle: bool | None = None,
        conflict: str | Callable[..., Any] | None = None,
        protocol: str | None = None,
        learners: Count | None = None,
        anti_entropy_interval: Duration | EllipsisType | None = ...,
        ttl: Duration | None = None,
        max_bytes: Size | None = None,
    ) -> Region:
        """Open or create a region in this session, with the keywords of `Cluster.region`.

        Args:
            name: The region's name.

        Returns:
            The region at the session's home node. A strong region is the same in all sessions.
        """
        from dsm_native._store.regions.replicated import ReplicatedRegion

        region: Region = cast(Any, self._cluster).region(
            name,
            consistency=consistency,
            replication_factor=replication_factor,
            allow_pickle=allow_pickle,
            conflict=conflict,
            protocol=protocol,
            learners=learners,
            anti_entropy_interval=anti_entropy_interval,
            ttl=ttl,
            max_bytes=max_bytes,
        )
        if self._home is None or not isinstance(region, ReplicatedRegion):
            return region
        return self._seen.intern(region._from_node(self._home))

    def token(self) -> bytes:
        """Return a token of all that the session has seen, for `session(after=)` in any process."""
        return _encode_token(self._cluster._handle, self._seen.stamps(eventual=True))

    def __enter__(self) -> Session:
        if self._home is not None:
            self._process.sessions.append(self._seen)
        return self

    def __exit__(self, *exception: object) -> None:
        if self._home is not None:
            self._process.sessions.remove(self._seen)


# ---- handovers ----


class _WithClocks:
    """A value with its sender's clocks. Unpickling returns the value and receives the clocks."""

    __slots__ = ("parts",)

    def __init__(self, *parts: Any) -> None:
        self.parts = parts

    def __reduce__(self) -> tuple[Any, ...]:
        return _reattach_session, self.parts


@stably_named
def _reattach_session(cluster: str, stamps: Stamps, value: Any) -> Any:
    for handle in list(handles):
        if handle.name == cluster and not handle.closed:
            process_clocks(handle).require(stamps)
    return value


def attach_clocks(handle: Handle, value: Any) -> Any:
    """Return the object to pickle in place of a value sent to a process of the same cluster."""
    seen: SessionClocks | None = handle.kept.get(SEEN)
    if seen is None or not any_stamps(handle) or not seen.needs_handover(handle):
        return value
    stamps = seen.stamps(eventual=False)
    return _WithClocks(handle.name, stamps, value) if stamps else value


def publish_clocks(handle: Handle, *key: Any) -> None:
    """Record the clocks of this process before it releases the lock or event that `key` names."""
    locked_updates.note_release(handle, key)
    seen: SessionClocks | None = handle.kept.get(SEEN)
    own_stamps = seen.stamps(eventual=False) if seen and seen.needs_handover(handle) else None
    is_binary = key[0] == BINARY_SEMAPHORE
    if own_stamps or is_binary:
        try:
            _record_handover(handle, key, own_stamps or {}, False if is_binary else None)
        except (StoreFullError, LimitError, NoReplicasAvailableError):
            if own_stamps:
                # No record is needed once every replica covers the clocks.
                process_clocks(handle).await_everywhere(handle, own_stamps)


def _mark_unreleased(handle: Handle, key: Any, unreleased: bool) -> None:
    with contextlib.suppress(StoreFullError, LimitError, NoReplicasAvailableError):
        _record_handover(handle, key, {}, unreleased)


def _record_handover(handle: Handle, key: Any, own_stamps: Stamps, unreleased: bool | None) -> None:
    """Merge clocks into a handover record. Unless `unreleased` is None, set or clear that mark."""
    region = cached_region(handle, REGION)
    while True:
        stamps, found, version = dict(own_stamps), None, 0
        with contextlib.suppress(KeyNotFoundError):
            found, version = region.get_versioned(key)
            for number, row in _decode_token(handle, found).items():
                stamps[number] = merge_stamps(stamps.get(number, ()), row)
        if unreleased:
            stamps[_UNRELEASED] = ()
        elif unreleased is not None:
            stamps.pop(_UNRELEASED, None)
        packed = _encode_token(handle, stamps)
        if packed == found:
            return
        try:
            region.put(key, packed, if_version=version)
            break
        except VersionConflictError:
            continue
    if not version:
        with contextlib.suppress(LockTimeoutError, NoReplicasAvailableError):
            _sweep(handle)


def _sweep(handle: Handle) -> None:
    """Now and then, delete the handover records of one stripe that every replica covers."""
    from dsm_native._base.entropy import chance

    if chance.randrange(SWEEP_EVERY):
        return
    region = cached_region(handle, REGION)
    for key in region._keys_in_stripe(chance.randrange(handle.stripes)):
        with contextlib.suppress(KeyNotFoundError, VersionConflictError):
            found, version = region.get_versioned(key)
            stamps = _decode_token(handle, found)
            if _UNRELEASED not in stamps and process_clocks(handle).is_everywhere(handle, stamps):
                region.delete(key, if_version=version)


def merge_clocks(handle: Handle, died: bool, *key: Any) -> None:
    """Receive the clocks recorded for the lock or event that `key` names.

    `died` means that the previous holder was killed and recorded nothing. Every reachable record in
    the logs then counts as seen, and its requests that are not in a log yet never take effect.

    A lock reports a death only once, so a takeover that fails marks the record for the next holder.
    A semaphore reports none, so the record of one with a single permit is marked while it is held.
    """
    try:
        found = cached_region(handle, REGION).get(key)
    except (StoreFullError, LimitError):  # the region could not be created, so it has no records
        found = None
    except NoReplicasAvailableError:
        found, died = None, True
    is_marked = False
    if found is not None:
        stamps = _decode_token(handle, found)
        is_marked = stamps.pop(_UNRELEASED, None) is not None
        process_clocks(handle).require(stamps)
    if died or is_marked:
        try:
            process_clocks(handle).open_all(handle)  # to pass on the inherited timestamps
            process_clocks(handle).withdraw_abandoned()
            process_clocks(handle).require_all()
        except BaseException:
            if died:
                _mark_unreleased(handle, key, True)
            raise
    if is_marked != (key[0] == BINARY_SEMAPHORE):
        _mark_unreleased(handle, key, not is_marked)
    if key[0] == "key" or key[0] in ("lock", BINARY_SEMAPHORE) and key[1][:1] != "\0":
        locked_updates.note_acquire(handle, key, _refuse_locked_update)


def _refuse_locked_update(region: ReplicatedRegion) -> None:
    merges = getattr(region, "conflict", "first_write_wins") != "first_write_wins"
    if not merges and len(region.members) > 1:
        raise UsageError(
            f"cannot put a key of region {region.name!r} after reading it under a lock: an "
            "eventual read may miss the writes of the previous holder. Nothing was changed; use a "
            'causal or strong region, or read with get(key, consistency="strong")'
        )


on_handover(publish_clocks, merge_clocks, attach_clocks)
