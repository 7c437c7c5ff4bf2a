"""Sessions: calls that see what came before them, from whichever copy they read.

What a session has seen of a region is a stamp for each of the region's logs. A copy has applied up
to some stamp of each log too, so it is told at once whether the copy has what the session has seen.
Threads of a process share their home and what they were handed.

    a token             what was seen of all regions, to be taken elsewhere by whatever way
    handed(), give()    the same, along with tasks, results, items, locks and their like
"""

from __future__ import annotations

import contextlib
import struct
from _blake2 import blake2b  # hashlib's own; that would load OpenSSL into every node
from typing import TYPE_CHECKING, Any, Protocol, cast

from dsm_native._base.aliases.names import pickled_as
from dsm_native._base.entropy import chance
from dsm_native._base.validation import OWN_REGIONS, check_node
from dsm_native._native.groups import any_stamps, open_group
from dsm_native._native.handle import Handle, handles
from dsm_native._native.mailbox import SEEN
from dsm_native._native.members import sizes
from dsm_native._native.reader import LEVELS
from dsm_native._native.sync import on_handover
from dsm_native._native.vector_clock import merge_stamps
from dsm_native.exceptions import (
    KeyNotFoundError,
    LimitError,
    LockTimeoutError,
    NoReplicasAvailableError,
    StoreFullError,
    UsageError,
    VersionConflictError,
)
from dsm_native.regions.agreed import ConsensusRegion
from dsm_native.regions.hidden import kept_region
from dsm_native.regions.region import Region
from dsm_native.regions.replicated import ReplicatedRegion, open_replicated

if TYPE_CHECKING:
    from dsm_native.cluster.cluster import Cluster

Stamps = dict[int, tuple[int, ...]]  # by the number of the region

REGION = OWN_REGIONS + "handovers"
SWEEP_EVERY = 8  # new notes of hand-overs; about so many old ones stay in a stripe
_ENTRY = struct.Struct("<HB")  # number of the region, count of stamps
_SEAL_BYTES = 8


class Copy(Protocol):
    """What is followed from elsewhere: a `ReplicatedRegion`, or an application in etcd."""

    @property
    def number(self) -> int: ...
    @property
    def consistency(self) -> str: ...
    def seen(self) -> tuple[int, ...]: ...
    def ends(self) -> tuple[int, ...]: ...
    def owe(self, stamps: tuple[int, ...]) -> None: ...


class Seen:
    """What calls through some handles of regions have seen, or were handed."""

    def __init__(self) -> None:
        self._regions: dict[int, Copy] = {}
        self._waiting: Stamps = {}  # handed for regions that are not open here
        self._all = False  # … and whatever is in their logs
        self.sessions: list[Seen] = []  # with homes of their own, which give and take with us

    def only(self, region: ReplicatedRegion) -> ReplicatedRegion:
        """The first handle of that region: what is owed is kept there, so there is no second."""
        first = cast(ReplicatedRegion, self._regions.setdefault(region.number, region))
        if first is region:
            self.add(region)
        return first

    def add(self, region: Copy) -> None:
        """A region was opened."""
        self._regions[region.number] = region
        stamps = self._waiting.pop(region.number, None)
        if stamps is not None:
            region.owe(stamps)
        if self._all and region.consistency != "eventual":
            region.owe(region.ends())

    def stamps(self, eventual: bool) -> Stamps:
        """All of it. eventual: regions of that level too, where a hand-over promises nothing."""
        found = dict(self._waiting)
        for number, region in list(self._regions.items()):
            if eventual or region.consistency != "eventual":
                stamps = region.seen()
                if any(stamps):
                    found[number] = stamps
        for session in list(self.sessions):
            for number, stamps in session.stamps(eventual).items():
                found[number] = merge_stamps(found.get(number, ()), stamps)
        return found

    def take(self, stamps: Stamps) -> None:
        """The next call on each region waits until its home has this as well."""
        for number, theirs in stamps.items():
            region = self._regions.get(number)
            if region is None:
                self._waiting[number] = merge_stamps(self._waiting.get(number, ()), theirs)
            else:
                region.owe(theirs)
        for session in list(self.sessions):
            session.take(stamps)

    def open_all(self, handle: Handle) -> None:
        """Opens the regions that hand-overs concern, where the program has not."""
        for number, name in enumerate(handle.region_names()):
            if number not in self._regions:
                _, copies, pickles, level, seats, *_, agreed = open_group(
                    handle, name, 1, True, 0, (), 0, ""
                )
                if LEVELS[level] in ("sequential", "causal"):
                    kind = ConsensusRegion if agreed else ReplicatedRegion
                    made = open_replicated(handle, name, number, copies, pickles, seats, "", kind)
                    self.only(made)

    def is_everywhere(self, handle: Handle, stamps: Stamps) -> bool:
        """Whether all copies have it, so that nobody need be told."""
        if stamps.keys() - self._regions.keys():
            self.open_all(handle)
        return all(
            isinstance(region := self._regions.get(number), ReplicatedRegion)
            and region.all_have(row)
            for number, row in stamps.items()
        )

    def spread(self, handle: Handle, stamps: Stamps) -> None:
        """Blocks until all copies have it."""
        self.open_all(handle)
        for number, row in stamps.items():
            if isinstance(region := self._regions.get(number), ReplicatedRegion):
                region.spread(row, "a hand-over", "No note of it could be stored either")

    def take_all(self) -> None:
        """Whatever is in the logs by now, and not behind a cut link."""
        self._all = True
        for region in list(self._regions.values()):
            if region.consistency != "eventual":
                region.owe(region.ends())
        for session in list(self.sessions):
            session.take_all()


def seen_by(handle: Handle) -> Seen:
    """What this process has seen, through the regions that it has opened without a session."""
    found: Seen | None = handle.kept.get(SEEN)
    if found is None:
        found = handle.kept.setdefault(SEEN, Seen())
    return found


def _sealed(handle: Handle, body: bytes) -> bytes:
    """Tokens come back as cookies, and a stamp that never was would be waited for for ever."""
    key = sizes(handle)["identity"].to_bytes(8, "little")
    return blake2b(body, digest_size=_SEAL_BYTES, key=key).digest() + body


def _packed(handle: Handle, stamps: Stamps) -> bytes:
    parts = []
    for number, row in stamps.items():
        parts += [_ENTRY.pack(number, len(row)), struct.pack(f"<{len(row)}Q", *row)]
    return _sealed(handle, b"".join(parts))


def _unpacked(handle: Handle, token: bytes) -> Stamps:
    at = _SEAL_BYTES
    if not isinstance(token, bytes | bytearray) or token != _sealed(handle, token[at:]):
        raise UsageError(
            f"after must be what token() returned; {token!r} was changed, or is of another cluster "
            f"than {handle.name!r}, or of an earlier one"
        )
    stamps: Stamps = {}
    while at < len(token):
        number, count = _ENTRY.unpack_from(token, at)
        at += _ENTRY.size
        stamps[number] = struct.unpack_from(f"<{count}Q", token, at)
        at += 8 * count
    return stamps


class Session:
    """Calls that see what came before them. Made by `Cluster.session`.

        with cluster.session(home=2) as session:
            feed = session.region("feed")   # reads and changes the copy at node 2
            token = session.token()
        with cluster.session(after=token):
            ...                             # whatever is read here is no older

    Within one session every read shows at least what the session wrote, read, or was handed.
    One with a home takes part in its process's hand-overs for the time of its `with` block. One
    without is its process's: all threads wait for its `after`, also when the block has ended.
    """

    def __init__(self, cluster: Cluster, home: int | None, after: bytes | None) -> None:
        if home is not None:
            home = check_node(cluster._handle, home, "home")
        self._cluster, self._home = cluster, home  # if that node goes, others do what it did
        self._process = seen_by(cluster._handle)
        self._seen = self._process if home is None else Seen()
        if after is not None:
            self._seen.take(_unpacked(cluster._handle, after))

    def region(self, name: str, **settings: Any) -> Region:
        """What `Cluster.region` opens or makes, as this session sees it.

        A strong region is the same everywhere.
        """
        region = self._cluster.region(name, **settings)
        if self._home is None or not isinstance(region, ReplicatedRegion):
            return region
        return self._seen.only(region.from_node(self._home))

    def token(self) -> bytes:
        """What the session has seen of all replicated regions, for `session(after=)` anywhere."""
        return _packed(self._cluster._handle, self._seen.stamps(eventual=True))

    def __enter__(self) -> Session:
        if self._home is not None:
            self._process.sessions.append(self._seen)
        return self

    def __exit__(self, *exception: object) -> None:
        if self._home is not None:
            self._process.sessions.remove(self._seen)


# ---- along with what processes hand to each other ----


class _Handed:
    """A value and what its sender has seen: whoever unpickles it gets the value, and owes the
    rest."""

    __slots__ = ("parts",)

    def __init__(self, *parts: Any) -> None:
        self.parts = parts

    def __reduce__(self) -> tuple[Any, ...]:
        return _arrive, self.parts


@pickled_as("dsm_native.objects.sessions")
def _arrive(cluster: str, stamps: Stamps, value: Any) -> Any:
    for handle in list(handles):
        if handle.name == cluster and not handle.closed:
            seen_by(handle).take(stamps)
    return value


def handed(handle: Handle, value: Any) -> Any:
    """What to pickle in the value's place, for a process of the same cluster."""
    seen: Seen | None = handle.kept.get(SEEN)
    stamps = seen.stamps(eventual=False) if seen is not None and any_stamps(handle) else None
    return _Handed(handle.name, stamps, value) if stamps else value


def give(handle: Handle, *by: Any) -> None:
    """Before others go on by what `by` names (a lock that is released, an event that is set, …)."""
    seen: Seen | None = handle.kept.get(SEEN)
    mine = seen.stamps(eventual=False) if seen is not None else None
    if mine:
        try:
            _note(handle, by, mine)
        except (StoreFullError, LimitError, NoReplicasAvailableError):
            seen_by(handle).spread(handle, mine)  # then nobody need be told


def _note(handle: Handle, by: Any, mine: Stamps) -> None:
    region = kept_region(handle, REGION)
    while True:
        stamps, found, version = dict(mine), None, 0
        with contextlib.suppress(KeyNotFoundError):
            found, version = region.get_versioned(by)
            for number, row in _unpacked(handle, found).items():
                stamps[number] = merge_stamps(stamps.get(number, ()), row)
        packed = _packed(handle, stamps)
        if packed == found:
            return
        try:
            region.put(by, packed, if_version=version)
            break
        except VersionConflictError:
            continue
    if not version and not chance.randrange(SWEEP_EVERY):
        with contextlib.suppress(LockTimeoutError, NoReplicasAvailableError):
            _sweep(handle)


def _sweep(handle: Handle) -> None:
    """Drops the notes of some stripe that tell nothing any more: locks come and go by millions."""
    region = kept_region(handle, REGION)
    for by in region.stripe_keys(chance.randrange(handle.stripes)):
        with contextlib.suppress(KeyNotFoundError, VersionConflictError):
            found, version = region.get_versioned(by)
            if seen_by(handle).is_everywhere(handle, _unpacked(handle, found)):
                region.delete(by, if_version=version)


def take(handle: Handle, died: bool, *by: Any) -> None:
    """After one could go on by it. died: who had it was killed, and gave nothing; then whatever is
    in the logs and can be reached counts as seen."""
    try:
        found = kept_region(handle, REGION).get(by)
    except (StoreFullError, LimitError):  # nobody could make the region, so there are no notes
        found = None
    except NoReplicasAvailableError:
        found, died = None, True
    if found is not None:
        seen_by(handle).take(_unpacked(handle, found))
    if died:
        seen_by(handle).open_all(handle)  # or we could not hand on what we inherit
        seen_by(handle).take_all()


on_handover(give, take, handed)
