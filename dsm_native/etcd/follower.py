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
import itertools
import logging
import math
import os
import threading
import time
from collections.abc import Iterable
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import OWN_REGIONS, START_TIMEOUT_S
from dsm_native._native.mirror import CONSISTENT, LOADING, PARTIAL, MirrorWriter, Watermark
from dsm_native.etcd.access import AccessDeniedError
from dsm_native.etcd.expiry import Pair, read_clock, read_deadline, remove_overdue
from dsm_native.etcd.gateway import REQUEST_S, CompactedError, LostError, Watch
from dsm_native.etcd.keyspace import (
    ENGINE_ID,
    after,
    coded,
    parts_of,
    plain,
    revision_of,
    unchanged,
)
from dsm_native.exceptions import (
    ClosedError,
    DSMError,
    LimitError,
    OutcomeUnknownError,
    StoreFullError,
    UnreachableError,
    UsageError,
)
from dsm_native.regions.sessions import seen_by

if TYPE_CHECKING:
    from dsm_native.etcd.gateway import Gateway

PAUSE_S, PAUSE_MAX_S = 0.05, 5.0
TURN_S = 0.2  # how often a process looks whether nobody follows
AWAY_S = 3 * TURN_S  # for who could not reach etcd, so that another process takes the turn
REACH_S = 3.0  # for an answer before that: more than the gateway gives one member
QUIET_S = 2.0  # after such a time without a change the member is asked whether it is there
HELP_S = 0.2
EXPIRE_S = 0.1  # the longest time for which removing overdue values delays the replica
BEHIND_MAX = 1000  # revisions, by changes of others; etcd forgets what is too old
PAGE, PAGE_BYTES = 16, 1 << 22

log = logging.getLogger("dsm_native")


def own_name(application: str, region: str = "") -> str:
    """A name for what the host's cluster keeps for us; names of users may be too long for that."""
    parts = (blake2b(text.encode(), digest_size=12).hexdigest() for text in (application, region))
    return f"{OWN_REGIONS}near.{'.'.join(parts)}"


class _Revisions:
    """What this process has seen, for regions/sessions.py, which hands it over on this host."""

    consistency = "sequential"

    def __init__(self, mark: Watermark, number: int) -> None:
        self._mark, self._number = mark, number

    def _observed(self) -> tuple[int, ...]:
        return (self._mark.started,)

    _log_ends = _observed

    def _require(self, stamps: tuple[int, ...]) -> None:
        self._mark.see(stamps[0])


class Follower:
    """This process's follower thread. `host` is the host's cluster."""

    def __init__(self, gateway: Gateway, name: str, prefix: bytes, host: Any) -> None:
        self._gateway, self._name, self._prefix, self._host = gateway, name, prefix, host
        self._handle = host._handle
        self.mark = Watermark(self._handle, own_name(name))
        self.mark.help = self._help
        # Its number is that of a region which holds nothing.
        seen_by(self._handle).add(_Revisions(self.mark, self.opened("")[0]))
        self._writers: dict[str, MirrorWriter] = {}
        self._id = os.urandom(8)
        self._warned_of_limit = False
        self._expiring: dict[str, tuple[float, str]] = {}  # deadline and lease by key
        self._next_expiry = math.inf
        self._pid = 0
        self._thread = threading.Thread()
        self._error: DSMError | None = None
        self.forked()

    def forked(self) -> None:
        """In a forked child: another thread of the parent may have held it."""
        self._starting = threading.RLock()  # a signal's handler may close

    def start(self) -> None:
        """Start the thread unless it is running."""
        with self._starting:
            if self._pid != os.getpid() or not self._thread.is_alive():
                self._pid, self._compared = os.getpid(), False
                self._ended = threading.Event()
                self._watch: Watch | None = None
                self._thread = threading.Thread(target=self._run, name="dsm follower", daemon=True)
                self._thread.start()

    def wait(self) -> None:
        """Wait until the host has a replica.

        Raises:
            UsageError: If the replica belongs to another etcd, or access is denied.
            UnreachableError: If no replica was loaded in time.
            ClosedError: If `end` is called meanwhile.
        """
        ended, end = self._ended, time.monotonic() + START_TIMEOUT_S
        while not self.mark.applied:
            if ended.wait(0.001):
                raise ClosedError(f"the application {self._name!r} was closed")
            if isinstance(error := self._error, AccessDeniedError):
                self._error = None  # the next call waits for a new attempt
                raise error
            if time.monotonic() > end:
                raise UnreachableError(
                    f"this host got no copy of the application {self._name!r} from etcd at "
                    f"{', '.join(self._gateway.members)} within {START_TIMEOUT_S:.0f} s"
                    f"{self._state()}"
                )
        if not self._compared:
            with contextlib.suppress(UnreachableError):  # then at the next call
                self._compare(HELP_S)

    def end(self) -> None:
        """Stop the thread, so that another process takes over."""
        with self._starting:  # or a reader's `start` would take the thread's sign away
            if self._pid != os.getpid():
                return
            self._pid = 0
            self._ended.set()
            if (watch := self._watch) is not None:
                watch.end()
            self._thread.join()

    def opened(self, region: str) -> tuple[int, int, bool]:
        """Open the host's region that replicates this one."""
        found: tuple[int, int, bool] = self._handle.open_region(
            own_name(self._name, region), 1, True, False
        )
        return found

    def tick(self, timeout: float | None = None) -> int:
        """Write the tick key, so that the replica advances to the returned revision."""
        body = {"key": coded(self._prefix + b"tick")}
        return revision_of(self._gateway.change("/v3/kv/put", body, timeout))

    def _help(self, wanted: int) -> str:
        # For who has waited for the copy, or is a forked child. What he has seen may not have been
        # a change of this application: then nothing would tell that the copy has it.
        self.start()
        self.wait()
        if wanted > self.mark.applied:
            with contextlib.suppress(DSMError):  # then one goes on waiting
                revision = self.tick(HELP_S)
                if revision < wanted:  # etcd was put back to before that
                    self.mark.forget(revision)
        return self._state()

    def _state(self) -> str:
        """For errors: who follows, and what he has met if that is this process."""
        holder = self._host.lock(own_name(self._name)).holder
        text = f". Process {holder.pid} follows etcd for this host" if holder else ""
        return text + (f"; latest error: {self._error}" if self._error else "")

    def _identify(self, timeout: float | None = None) -> tuple[int, int]:
        """A number that no other etcd has, and its latest revision. Its own number comes from its
        settings, so the first to come leaves a random one; who knew that puts it back."""
        key = coded(ENGINE_ID)
        while "kvs" not in (answer := self._gateway.read("/v3/kv/range", {"key": key}, timeout)):
            put = {"request_put": {"key": key, "value": coded(self._id)}}
            once = {"compare": [unchanged(key, 0)], "success": [put]}
            self._gateway.read("/v3/kv/txn", once, timeout)  # it may be repeated, as a read
        self._id = plain(answer["kvs"][0]["value"])[:8]
        return int(answer["header"]["cluster_id"]) ^ int.from_bytes(self._id), revision_of(answer)

    def _compare(self, timeout: float | None = None) -> int:
        """The latest revision. UsageError if the copy is of another etcd."""
        found, revision = self._identify(timeout)
        engine = self.mark.engine
        if engine not in (0, found):
            raise UsageError(
                f"host {self._host.name!r} has a copy of {self._name!r} from another etcd "
                f"({engine:x}) than the one at {', '.join(self._gateway.members)} ({found:x}): "
                f"pass another host= to dsm.open, or, if that etcd was made anew, "
                f"`dsm stop {self._host.name}` first"
            )
        self._compared = engine != 0
        return revision

    # ---- the thread ----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            turn = self._host.lock(own_name(self._name))
            while not self._ended.is_set():
                pause = TURN_S
                if turn.acquire(blocking=False):
                    try:
                        self._follow()
                    finally:
                        turn.release()
                    pause = AWAY_S
                self._ended.wait(pause)
        except (ClosedError, UsageError):
            pass  # the host's cluster has ended; or `wait` will say it

    def _follow(self) -> None:
        """Until the end, or until this process finds no member that answers."""
        pause = PAUSE_S
        connection: object = None
        unbroken: object = None  # the connection that proves that etcd has not restarted
        while not self._ended.is_set():
            previous, unbroken = unbroken, None
            try:
                if not self._can_go_on():
                    self._load()
                elif self._gateway.connection is not previous:
                    self._load(self.mark.applied if self._is_at_rest() else None)
                connection, self._error = self._gateway.connection, None
                # Not from the next one on: if that deletes a key, and older ones were forgotten,
                # etcd may leave it out.
                self._follow_from(self.mark.applied)
            except ClosedError:
                raise
            except CompactedError:
                self.mark.begin(self.mark.started, LOADING)
            except (UnreachableError, AccessDeniedError) as error:
                self._report(error)
                return
            except UsageError:  # another etcd: nobody reads the copy, unless others can follow
                if self._compared:
                    self.mark.begin(self.mark.started, LOADING)
                raise
            except (LostError, OutcomeUnknownError) as error:
                if isinstance(error.__cause__, TimeoutError) and isinstance(error, LostError):
                    unbroken = connection  # the watch was only idle
                pause = PAUSE_S
                self._ended.wait(pause)
            except DSMError as error:  # of this host, whose memory may be full
                self._report(error)
                self._ended.wait(pause)
                pause = min(2 * pause, PAUSE_MAX_S)

    def _is_at_rest(self) -> bool:
        """Return whether the replica holds no part of a revision after the applied one."""
        # A new watermark has seen nothing, so its `begun` is the shared word alone.
        shared = Watermark(self._handle, own_name(self._name))
        return not shared.torn and shared.started <= shared.applied

    def _report(self, error: DSMError) -> None:
        """Record why the replica does not advance, and log each new kind of cause."""
        if type(error) is not type(self._error) and self.mark.applied:
            log.warning("the replica of etcd application %r is not updated: %s", self._name, error)
        self._error = error

    def _can_go_on(self) -> bool:
        """Whether etcd's changes are all that the copy lacks."""
        ahead = self._compare(REACH_S) - self.mark.applied
        if not self.mark.applied or self.mark.torn == LOADING or ahead < 0:
            return False
        # Who was killed may have left it torn after a change: the next one makes it whole.
        if ahead > BEHIND_MAX or self.mark.torn:
            with contextlib.suppress(StoreFullError):
                self.tick(REACH_S)
        return True

    def _on_silence(self) -> bool:
        self._expire()
        return self._can_go_on()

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
        end = time.monotonic() + EXPIRE_S
        for key in [key for key, (deadline, _) in self._expiring.items() if deadline <= now]:
            if time.monotonic() > end:
                return
            remove_overdue(self._gateway, [{"key": key, "lease": self._expiring[key][1]}], REACH_S)
            del self._expiring[key]
        self._next_expiry = min(self._expiring.values(), default=(math.inf, ""))[0]

    def _follow_from(self, revision: int) -> None:
        request = {
            "key": coded(self._prefix),
            "range_end": coded(after(self._prefix)),
            "start_revision": str(revision),
        }
        with self._gateway.watching(
            {"create_request": request}, QUIET_S, self._on_silence
        ) as watch:
            self._watch = watch
            try:
                for told in watch:
                    if self._ended.is_set():
                        return
                    if told.get("canceled"):
                        if int(told.get("compact_revision", 0)):
                            raise CompactedError("the changes since then are gone")
                        raise LostError(told, sent=True)
                    self._apply(told.get("events", ()))
                    self._expire()
            finally:
                self._watch = None

    def _apply(self, events: Iterable[dict[str, Any]]) -> None:
        groups = itertools.groupby(events, lambda event: int(event["kv"]["mod_revision"]))
        for revision, some in groups:
            changes = list(some)
            if revision <= self.mark.applied:
                continue  # etcd tells some things twice
            self.mark.begin(revision, PARTIAL if len(changes) > 1 else CONSISTENT)
            for event in changes:
                self._change(event["kv"], event.get("type") == "DELETE", revision)
            self.mark.finish(revision)

    def _change(self, kv: dict[str, str], gone: bool, revision: int) -> None:
        parts = parts_of(self._prefix, plain(kv["key"]))
        if parts is None:
            return  # a tick, or of another program
        region, key = parts
        self._track_deadline(kv)
        value = b"" if gone else plain(kv.get("value", ""))
        try:
            writer = self._writer(region)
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

    def _writer(self, region: str) -> MirrorWriter:
        found = self._writers.get(region)
        if found is None:
            opened = self.opened(region)
            found = self._writers[region] = MirrorWriter(self._handle, region, *opened)
        return found

    def _load(self, revision: int | None = None) -> None:
        """Make the replica equal to etcd's state at one revision.

        Args:
            revision: The replica's own revision, to repair it while reads continue. None loads the
                latest state.
        """
        limit = PAGE
        body: dict[str, Any] = {
            "key": coded(self._prefix),
            "range_end": coded(after(self._prefix)),
        }
        there: dict[str, set[bytes]] = {}
        if revision is None:
            self.mark.begin(self.mark.started, LOADING)
        else:
            body["revision"] = str(revision)
        while not self._ended.is_set():
            try:
                page = {**body, "limit": limit}
                answer = self._gateway.read("/v3/kv/range", page, REQUEST_S if limit > 1 else None)
            except UnreachableError:
                if limit == 1:
                    raise
                limit = 1  # etcd counts keys, not bytes, and these may be larger than the last
                continue
            body.setdefault("revision", str(revision_of(answer)))
            size = 1
            for kv in answer.get("kvs", ()):
                size += len(kv.get("value", ""))
                self._change(kv, False, int(kv["mod_revision"]))
                region, key = parts_of(self._prefix, plain(kv["key"])) or ("", b"")
                there.setdefault(own_name(self._name, region), set()).add(key)
            limit = max(1, min(4 * limit, limit * PAGE_BYTES // size))
            if not answer.get("more"):
                self._drop_others(there)
                self.mark.engine = self._identify()[0]
                self.mark.finish(int(body["revision"]))
                return
            body["key"] = coded(plain(answer["kvs"][-1]["key"]) + b"\0")

    def _drop_others(self, there: dict[str, set[bytes]]) -> None:
        """Of regions too that are empty by now, and of which only the host's cluster knows."""
        begin = own_name(self._name).rpartition(".")[0]
        for name in self._handle.region_names():
            if name.startswith(begin):
                writer = MirrorWriter(
                    self._handle, name, *self._handle.open_region(name, 1, True, False)
                )
                for stripe in range(self._handle.stripes):
                    for key in set(writer._stripe_keys(stripe, True)) - there.get(name, set()):
                        writer.delete_encoded(key)
