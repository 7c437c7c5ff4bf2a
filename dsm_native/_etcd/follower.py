"""Keeps the host's replica of an application up to date.

Every process that reads the replica has a follower thread. The thread that holds a named lock of
the host's cluster watches etcd. If its process is killed or cannot reach etcd (it may be out of
descriptors), another one continues. Changes are applied in etcd's order, one revision at a time,
so a successor can repeat the revision at which a follower was killed.

A restored etcd reuses revisions, so a revision number does not prove that the replica is right.
Whenever etcd may have restarted unobserved, the follower rewrites the replica from etcd's state at
the replica's own revision. That changes nothing unless the histories differ, so reads continue.

If etcd does not have that revision, the follower reloads the latest state in place. Only eventual
reads continue meanwhile. Regions beyond the host's region limit are not replicated.
"""

from __future__ import annotations

import contextlib
import encodings.idna  # noqa: F401 - a fork must not find the thread importing it
import itertools
import logging
import math
import threading
from collections.abc import Iterable
from hashlib import blake2b
from posix import urandom
from typing import TYPE_CHECKING, Any

import dsm_native._store.sync.locks  # noqa: F401 - a fork must not find the thread importing it
from dsm_native._base.per_process import PerProcess
from dsm_native._base.validation import OWN_REGIONS, START_TIMEOUT_S
from dsm_native._etcd.access import AccessDeniedError
from dsm_native._etcd.expiry import Pair, read_clock, read_deadline, remove_overdue
from dsm_native._etcd.gateway import REQUEST_S, CompactedError, LostError, Watch
from dsm_native._etcd.keyspace import (
    ETCD_ID_KEY,
    from_base64,
    replicated_range,
    revision_of,
    split_key,
    to_base64,
    version_condition,
)
from dsm_native._native import steady_time as time
from dsm_native._native.regions.mirror import CONSISTENT, LOADING, PARTIAL, MirrorWriter, Watermark
from dsm_native._store.regions.sessions import process_clocks
from dsm_native.exceptions import (
    ClosedError,
    DSMError,
    LimitError,
    OutcomeUnknownError,
    StoreFullError,
    UnreachableError,
    UsageError,
)

if TYPE_CHECKING:
    from dsm_native._etcd.gateway import Gateway

PAUSE_S, PAUSE_MAX_S = 0.05, 5.0
TAKEOVER_POLL_S = 0.2  # how often a process checks whether the host has a follower
STANDBY_S = 3 * TAKEOVER_POLL_S  # the pause after etcd was unreachable, so that another takes over
REACH_S = 3.0  # etcd counts as unreachable after this; longer than the timeout for one member
QUIET_S = 2.0  # after this long without a change, the follower checks that its member is alive
ADVANCE_S = 0.2  # the timeout of the requests that a waiting reader sends
EXPIRE_S = 0.1  # the longest time for which removing overdue values delays the replica
BEHIND_MAX = 1000  # revisions of other applications before a tick; etcd compacts old revisions
PAGE, PAGE_BYTES = 16, 1 << 22

log = logging.getLogger("dsm_native")


def replica_name(application: str, region: str = "") -> str:
    """Return a name in the host's cluster. It is a hash, because users' names may be too long."""
    parts = (blake2b(text.encode(), digest_size=12).hexdigest() for text in (application, region))
    return f"{OWN_REGIONS}near.{'.'.join(parts)}"


class _Revisions:
    """This process's observed revision, in the form that regions/sessions.py passes on."""

    consistency = "sequential"

    def __init__(self, mark: Watermark, number: int) -> None:
        self._mark, self._number = mark, number

    def _observed(self) -> tuple[int, ...]:
        return (self._mark.started,)

    _log_ends = _observed

    def _needs_handover(self) -> bool:
        return True

    def _require(self, stamps: tuple[int, ...]) -> None:
        self._mark.observe(stamps[0])


class _Control:
    """Guards the start and the end of one process's thread."""

    def __init__(self) -> None:
        self.lock = threading.RLock()  # a signal handler may call `close`
        self.is_started = False


class Follower:
    """This process's follower thread. `host` is the host's cluster."""

    def __init__(self, gateway: Gateway, name: str, prefix: bytes, host: Any) -> None:
        self._gateway, self._name, self._prefix, self._host = gateway, name, prefix, host
        self._handle = host._handle
        self.mark = Watermark(self._handle, replica_name(name))
        self.mark.help = self._advance
        # Sessions identify the application by the number of an empty region.
        process_clocks(self._handle).add(_Revisions(self.mark, self.open_region("")[0]))
        self._writers: dict[str, MirrorWriter] = {}
        self._id = urandom(8)  # the value of ETCD_ID_KEY
        self._verified_id = b""  # that value when the replica last matched etcd
        self._cluster_id = 0
        self._warned_of_limit = False
        self._expiring: dict[str, tuple[float, str]] = {}  # deadline and lease by key
        self._next_expiry = math.inf
        self._thread = threading.Thread()
        self._error: DSMError | None = None
        self._control = PerProcess(_Control)

    def start(self) -> None:
        """Start the thread unless it is running."""
        control = self._control.get()
        with control.lock:
            if not control.is_started or not self._thread.is_alive():
                control.is_started, self._verified = True, False
                self._stopping = threading.Event()
                self._watch: Watch | None = None
                self._thread = threading.Thread(target=self._run, name="dsm follower", daemon=True)
                self._thread.start()

    def wait(self) -> None:
        """Wait until the host has a replica.

        Raises:
            UsageError: If the replica belongs to another etcd, or access is denied.
            UnreachableError: If no replica was loaded in time.
            ClosedError: If `close` is called meanwhile.
        """
        stopping, deadline = self._stopping, time.monotonic() + START_TIMEOUT_S
        while not self.mark.applied:
            if stopping.wait(0.001):
                raise ClosedError(
                    f"cannot load the replica of {self._name!r}: the application was closed"
                )
            if isinstance(error := self._error, AccessDeniedError):
                self._error = None  # the next call waits for a new attempt
                raise error
            if time.monotonic() > deadline:
                raise UnreachableError(
                    f"cannot load the replica of application {self._name!r} from etcd at "
                    f"{', '.join(self._gateway.members)} within {START_TIMEOUT_S:.0f} s"
                    f"{self._describe_state()}"
                )
        if not self._verified:
            with contextlib.suppress(UnreachableError):  # the next call checks again
                self._verify_identity(ADVANCE_S)

    def close(self) -> None:
        """Stop the thread, so that another process takes over."""
        control = self._control.get()
        with control.lock:  # or a reader's `start` could replace the stop event
            if not control.is_started:
                return
            control.is_started = False
            self._stopping.set()
            if (watch := self._watch) is not None:
                watch.close()
            self._thread.join()

    def open_region(self, region: str) -> tuple[int, int, bool]:
        """Open the host's region that replicates this one."""
        found: tuple[int, int, bool] = self._handle.open_region(
            replica_name(self._name, region), 1, True, False
        )
        return found

    def tick(self, timeout: float | None = None) -> int:
        """Write the tick key, so that the replica advances to the returned revision."""
        body = {"key": to_base64(self._prefix + b"tick")}
        return revision_of(self._gateway.change("/v3/kv/put", body, timeout))

    def _advance(self, target: int) -> str:
        """Help a reader that has waited for the replica, or that is a forked child.

        The revision that it needs may belong to another application. Only a tick then shows that
        the replica has reached it.
        """
        self.start()
        self.wait()
        if target > self.mark.applied:
            with contextlib.suppress(DSMError):  # the reader continues to wait
                revision = self.tick(ADVANCE_S)
                if revision < target:  # etcd was restored to an earlier revision
                    self.mark.forget(revision)
        return self._describe_state()

    def _describe_state(self) -> str:
        """Name the process that follows etcd and this process's latest error, for messages."""
        holder = self._host.lock(replica_name(self._name)).holder
        text = f". Process {holder.pid} follows etcd for this host" if holder else ""
        return text + (f"; latest error: {self._error}" if self._error else "")

    def _identify(self, timeout: float | None = None) -> tuple[int, int]:
        """Return a number that identifies this etcd, and its latest revision.

        etcd derives its cluster ID from its settings, so that is not unique. The first host stores
        a random ID too. If that is lost in a restore, a process that knew it stores it again.
        """
        key = to_base64(ETCD_ID_KEY)
        while "kvs" not in (reply := self._gateway.read("/v3/kv/range", {"key": key}, timeout)):
            if self._cluster_id not in (0, int(reply["header"]["cluster_id"])):
                self._id = urandom(8)  # nothing shows that this etcd continues the known one
            put = {"request_put": {"key": key, "value": to_base64(self._id)}}
            create_once = {"compare": [version_condition(key, 0)], "success": [put]}
            self._gateway.read("/v3/kv/txn", create_once, timeout)  # safe to repeat
        self._id = from_base64(reply["kvs"][0]["value"])[:8]
        self._cluster_id = int(reply["header"]["cluster_id"])
        return self._cluster_id ^ int.from_bytes(self._id), revision_of(reply)

    def _verify_identity(self, timeout: float | None = None) -> int:
        """Return etcd's latest revision, or 0 if the replica must be reloaded after a restore.

        Raises:
            UsageError: If the replica belongs to another etcd.
        """
        found, revision = self._identify(timeout)
        expected = self.mark.engine
        if expected in (0, found):
            self._verified = expected != 0
            if self._verified:
                self._verified_id = self._id
            return revision
        if self._id == self._verified_id:  # `etcdctl snapshot restore` may change the cluster ID
            return 0
        raise UsageError(
            f"cannot replicate {self._name!r} from {', '.join(self._gateway.members)} ({found:x}): "
            f"the replica on host {self._host.name!r} belongs to another etcd ({expected:x}). "
            f"Pass another host= to dsm.open, or run `dsm stop {self._host.name}` if that etcd was "
            f"recreated or restored"
        )

    # ---- the thread ----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            role = self._host.lock(replica_name(self._name))
            while not self._stopping.is_set():
                pause = TAKEOVER_POLL_S
                if role.acquire(blocking=False):
                    try:
                        self._follow()
                    finally:
                        role.release()
                    pause = STANDBY_S
                self._stopping.wait(pause)
        except (ClosedError, UsageError):
            pass  # the host's cluster has stopped, or `wait` reports the error

    def _follow(self) -> None:
        """Update the replica until the follower is closed or no member replies."""
        pause = PAUSE_S
        connection: object = None
        unbroken: object = None  # the connection that proves that etcd has not restarted
        while not self._stopping.is_set():
            previous, unbroken = unbroken, None
            try:
                if not self._can_continue():
                    self._load()
                elif self._gateway.connection is not previous:
                    self._load(self.mark.applied if self._is_at_rest() else None)
                connection, self._error = self._gateway.connection, None
                # Start at the applied revision. etcd may omit a deletion at the first revision of
                # a watch if the earlier revisions were compacted.
                self._follow_from(self.mark.applied)
            except ClosedError:
                raise
            except CompactedError:
                self.mark.begin(self.mark.started, LOADING)
            except (UnreachableError, AccessDeniedError) as error:
                self._report(error)
                return
            except UsageError as error:  # this is another etcd
                self._report(error)
                if self._verified:  # block reads until another process can follow
                    self.mark.begin(self.mark.started, LOADING)
                raise
            except (LostError, OutcomeUnknownError) as error:
                if isinstance(error.__cause__, TimeoutError) and isinstance(error, LostError):
                    unbroken = connection  # the watch was only idle
                pause = PAUSE_S
                self._stopping.wait(pause)
            except DSMError as error:  # a local error, such as a full store
                self._report(error)
                self._stopping.wait(pause)
                pause = min(2 * pause, PAUSE_MAX_S)

    def _is_at_rest(self) -> bool:
        """Return whether the replica holds no part of a revision after the applied one."""
        # A new watermark has seen nothing, so its `started` is the shared word alone.
        shared = Watermark(self._handle, replica_name(self._name))
        return not shared.torn and shared.started <= shared.applied

    def _report(self, error: DSMError) -> None:
        """Record why the replica does not advance, and log each new kind of cause."""
        if type(error) is not type(self._error) and self.mark.applied:
            log.warning("the replica of etcd application %r is not updated: %s", self._name, error)
        self._error = error

    def _can_continue(self) -> bool:
        """Return whether applying etcd's later changes brings the replica up to date."""
        ahead = self._verify_identity(REACH_S) - self.mark.applied
        if not self.mark.applied or self.mark.torn == LOADING or ahead < 0:
            return False
        # A killed follower may have left the replica marked as torn. The next change clears that.
        if ahead > BEHIND_MAX or self.mark.torn:
            with contextlib.suppress(StoreFullError):
                self.tick(REACH_S)
        return True

    def _on_silence(self) -> bool:
        self._expire()
        return self._can_continue()

    def _track_deadline(self, pair: Pair) -> None:
        deadline = read_deadline(pair)
        if deadline == math.inf:
            self._expiring.pop(pair["key"], None)
        else:
            self._expiring[pair["key"]] = deadline, pair["lease"]
            self._next_expiry = min(self._next_expiry, deadline)

    def _expire(self) -> None:
        """Remove overdue values from etcd, which then reports their deletion to all hosts."""
        if not self._expiring or (now := read_clock(self._gateway)) < self._next_expiry:
            return
        deadline = time.monotonic() + EXPIRE_S
        for key in [key for key, (expires, _) in self._expiring.items() if expires <= now]:
            if time.monotonic() > deadline:
                return
            remove_overdue(self._gateway, [{"key": key, "lease": self._expiring[key][1]}], REACH_S)
            del self._expiring[key]
        self._next_expiry = min(self._expiring.values(), default=(math.inf, ""))[0]

    def _follow_from(self, revision: int) -> None:
        request = {**replicated_range(self._prefix), "start_revision": str(revision)}
        with self._gateway.watch({"create_request": request}, QUIET_S, self._on_silence) as watch:
            self._watch = watch
            try:
                for message in watch:
                    if self._stopping.is_set():
                        return
                    if message.get("canceled"):
                        if int(message.get("compact_revision", 0)):
                            raise CompactedError("the changes since then are gone")
                        raise LostError(message, sent=True)
                    self._apply(message.get("events", ()))
                    self._expire()
            finally:
                self._watch = None

    def _apply(self, events: Iterable[dict[str, Any]]) -> None:
        groups = itertools.groupby(events, lambda event: int(event["kv"]["mod_revision"]))
        for revision, group in groups:
            # Receipts and ticks have no second "/", and must not make readers wait.
            changes = [event for event in group if from_base64(event["kv"]["key"]).count(b"/") > 1]
            if revision <= self.mark.applied:
                continue  # a new watch repeats the applied revision
            self.mark.begin(revision, PARTIAL if len(changes) > 1 else CONSISTENT)
            for event in changes:
                self._apply_change(event["kv"], event.get("type") == "DELETE", revision)
            self.mark.finish(revision)

    def _apply_change(self, pair: dict[str, str], deleted: bool, revision: int) -> None:
        parts = split_key(self._prefix, from_base64(pair["key"]))
        if parts is None:
            return  # a tick, or a key of another program
        region, key = parts
        self._track_deadline(pair)
        value = b"" if deleted else from_base64(pair.get("value", ""))
        try:
            writer = self._get_writer(region)
        except LimitError as error:  # readers of this region get the same error when they open it
            if not self._warned_of_limit:
                self._warned_of_limit = True
                log.warning(
                    "cannot replicate region %r of etcd application %r, or further ones, on this "
                    "host: %s", region, self._name, error,
                )  # fmt: skip
            return
        if value:
            writer.put_encoded(key, value, revision)
        else:
            writer.delete_encoded(key)

    def _get_writer(self, region: str) -> MirrorWriter:
        found = self._writers.get(region)
        if found is None:
            open_region = self.open_region(region)
            found = self._writers[region] = MirrorWriter(self._handle, region, *open_region)
        return found

    def _load(self, revision: int | None = None) -> None:
        """Make the replica equal to etcd's state at one revision.

        Args:
            revision: The replica's own revision, to repair it while reads continue. None loads the
                latest state.
        """
        limit = PAGE
        body = replicated_range(self._prefix)
        loaded_keys: dict[str, set[bytes]] = {}
        if revision is None:
            self.mark.begin(self.mark.started, LOADING)
        else:
            body["revision"] = str(revision)
        while not self._stopping.is_set():
            try:
                page = {**body, "limit": limit}
                reply = self._gateway.read("/v3/kv/range", page, REQUEST_S if limit > 1 else None)
            except UnreachableError:
                if limit == 1:
                    raise
                limit = 1  # the limit counts keys, and these values may be larger than earlier ones
                continue
            body.setdefault("revision", str(revision_of(reply)))
            size = 1
            for pair in reply.get("kvs", ()):
                size += len(pair.get("value", ""))
                self._apply_change(pair, False, int(pair["mod_revision"]))
                region, key = split_key(self._prefix, from_base64(pair["key"])) or ("", b"")
                loaded_keys.setdefault(replica_name(self._name, region), set()).add(key)
            limit = max(1, min(4 * limit, limit * PAGE_BYTES // size))
            if not reply.get("more"):
                self._delete_absent_keys(loaded_keys)
                self.mark.engine = self._identify()[0]
                self._verified_id = self._id
                self.mark.finish(int(body["revision"]))
                return
            body["key"] = to_base64(from_base64(reply["kvs"][-1]["key"]) + b"\0")

    def _delete_absent_keys(self, loaded_keys: dict[str, set[bytes]]) -> None:
        """Delete the keys that etcd lacks, also in regions that only the replica still has."""
        name_prefix = replica_name(self._name).rpartition(".")[0]
        for name in self._handle.region_names():
            if name.startswith(name_prefix):
                writer = MirrorWriter(
                    self._handle, name, *self._handle.open_region(name, 1, True, False)
                )
                for stripe in range(self._handle.stripes):
                    for key in set(writer._stripe_keys(stripe, True)) - loaded_keys.get(
                        name, set()
                    ):
                        writer.delete_encoded(key)
