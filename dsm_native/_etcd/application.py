"""The application that `dsm.open("etcd://a:2379,b:2379/shop")` returns.

Its regions, locks, counters and queues are stored in etcd and shared by all machines. Tasks and
replicas use the host's own cluster, which is opened on first use.
"""

from __future__ import annotations

import re
import struct
import threading
import weakref
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, overload

from dsm_native._base.exit_steps import add_step
from dsm_native._base.per_process import PerProcess, declare_lock
from dsm_native._base.validation import (
    OWN_REGIONS,
    check_level,
    check_name,
    check_object_name,
    check_region_name,
    redact,
)
from dsm_native._etcd.access import Access, remove_password
from dsm_native._etcd.alternatives import explain_missing
from dsm_native._etcd.counter import EtcdCounter
from dsm_native._etcd.fences import Fences
from dsm_native._etcd.follower import Follower
from dsm_native._etcd.gateway import Gateway
from dsm_native._etcd.keyspace import application_prefix, revision_of
from dsm_native._etcd.leases import Leases
from dsm_native._etcd.lock import EtcdLock
from dsm_native._etcd.near import NearRegion
from dsm_native._etcd.queue import EtcdQueue, open_queue
from dsm_native._etcd.queue_waits import QueueWatcher
from dsm_native._etcd.receipts import Receipts
from dsm_native._etcd.region import EtcdRegion
from dsm_native._etcd.wait_starts import WaitStarts
from dsm_native._native import hooks
from dsm_native._native.parsing import Count, Duration, Size, as_choice
from dsm_native._store import attached
from dsm_native._store.regions.region import Region
from dsm_native._store.regions.transaction import RETRIES
from dsm_native._stored import stably_named
from dsm_native.exceptions import ClosedError, UnreachableError, UsageError

if TYPE_CHECKING:
    from dsm_native._store.regions.call_threads import CallThreads
    from dsm_native._tasks.scheduling.executor import ClusterExecutor
    from dsm_native._tasks.scheduling.future import TaskFuture

Item = TypeVar("Item")
Result = TypeVar("Result")
SCHEME = "etcd"
PORT = 2379
_TOKEN = struct.Struct("<Q")
OpenHost = Callable[[str], Any]


def parse(url: str) -> tuple[tuple[str, ...], str]:
    """Split "etcd://host:port,…/name" into the members, as "host:port", and the application's name.

    `urlsplit` cannot be used, because recent Pythons refuse several hosts if one has brackets.
    """
    return _split(url)[:2]


def _split(url: str) -> tuple[tuple[str, ...], str, Access]:
    scheme, _, rest = url.strip().partition("://")
    rest, _, fragment = rest.partition("#")
    rest, _, query = rest.partition("?")
    authority, _, name = rest.partition("/")
    userinfo, _, hosts = authority.rpartition("@")
    # A password with "/", "?" or "#" moves the "@" out of the authority. Only paths may hold one.
    without_paths = re.sub(r"(^|&)(cacert|cert|key|password_file)=[^&]*", "", query)
    misplaced = "@" in name + fragment + without_paths
    if scheme.lower() != SCHEME or not hosts.strip(", ") or not name.strip("/") or misplaced:
        raise UsageError(
            f'cannot open {redact(url)!r}: an address is "etcd://host:port,host:port/name", with '
            f"any special characters in a password percent-encoded"
        )
    addresses = filter(None, map(str.strip, hosts.split(",")))
    members = tuple(_parse_member(text, redact(url)) for text in addresses)
    return members, check_name(name.strip("/")), Access(userinfo, query)


def _parse_member(text: str, url: str) -> str:
    application = re.fullmatch(r"(\[[0-9A-Fa-f:.]+(?:%[\w.-]+)?\]|[\w.-]+)(?::([0-9]{0,5}))?", text)
    if application is None or not 0 < (port := int(application[2] or PORT)) < 65536:
        raise UsageError(
            f"cannot open {url!r}: {text!r} is not a host with an optional port from 1 to 65535; "
            f'an address is "etcd://host:port,host:port/name", with IPv6 in brackets: [::1]:2379'
        )
    return f"{application[1]}:{port}"


class Application:
    """Objects that many machines share, and this host's own cluster. Created by `dsm.open`.

    `map`, `submit` and `executor` use this host's nodes. `dsm_native.scale` uses all hosts.
    """

    def __init__(self, url: str, timeout_s: float, host_name: str, open_host: OpenHost) -> None:
        members, self.name, access = _split(url)
        if access.tls:
            access.load_context()  # report unreadable files now
        self.url, self.host_name = remove_password(url), host_name
        self._prefix = application_prefix(self.name)
        self._gateway = Gateway(members, timeout_s, access)
        self._process_leases = PerProcess(partial(Leases, self._gateway))
        self._receipts = PerProcess(partial(Receipts, self._gateway, self._prefix))
        self._shared = PerProcess(weakref.WeakValueDictionary[object, Any])
        self._sharing = PerProcess(threading.RLock)
        self._free_slots = PerProcess(list[str])  # see queue_store.py
        self._allow_pickle = access.allow_pickle
        self._reentrant_locks: set[str] = set()
        self._fences = PerProcess(Fences)
        self._call_threads = PerProcess(partial(_create_threads, self.url, timeout_s))
        self._wait_starts = WaitStarts(self._gateway)
        self._open_host = open_host
        self._host: Any = None
        self._follower: Follower | None = None
        self._observed = 0
        self._replica_regions: dict[tuple[str, str, bool], NearRegion] = {}
        self._host_lock = PerProcess(threading.RLock)
        self._open_count = 0
        self._locks = EtcdRegion()
        self._locks._bind(self, OWN_REGIONS + "locks", False)

    # ---- regions -------------------------------------------------------------------------------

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
    ) -> EtcdRegion:
        """Return the region with this name. Regions do not need to be created.

        Args:
            name: The region's name.
            consistency: The level of this handle. "strong", the default, asks etcd for each read.
                "sequential", "causal" and "eventual" read this host's replica (see `NearRegion`).
            replication_factor: Ignored, because each etcd member has a replica.
            allow_pickle: Whether to read and write values other than `None`, `bool`, `int`,
                `float`, `str`, `bytes` and arrays. Defaults to False, because any client that can
                write to etcd could then run code here. `?allow_pickle=true` in the URL changes the
                default.
            conflict: Only "last_write_wins" is supported.
            protocol: Ignored, because Raft orders all writes.
            learners: Ignored.
            anti_entropy_interval: Ignored, because etcd repairs its own members.
            ttl: Not supported. Use `put(ttl=)`.
            max_bytes: Not supported.

        Raises:
            UsageError: If a setting is invalid or not supported.
            LimitError: If the level needs a replica and the host has reached its region limit.
            ClosedError: If the application is closed.
        """
        self._gateway.check_open()
        name, consistency = check_region_name(name), check_level(consistency)
        if allow_pickle is None:
            allow_pickle = self._allow_pickle
        if ttl is not None or max_bytes is not None:
            raise UsageError(
                f"cannot open region {name!r} with ttl or max_bytes: etcd does not evict values; "
                f"give each value its own TTL with put(ttl=...)"
            )
        if as_choice(conflict, ["last_write_wins"]) not in (None, "last_write_wins"):
            raise UsageError(
                f"cannot open region {name!r} with conflict={conflict!r}: in etcd the last write "
                f"wins; merge values with apply()"
            )
        if consistency is not None and consistency != "strong":
            return self._open_replica(name, consistency, allow_pickle is True)
        region = EtcdRegion()
        region._bind(self, name, allow_pickle is True)
        return region

    def _open_replica(
        self, name: str, consistency: str = "sequential", allow_pickle: bool = False
    ) -> NearRegion:
        """Return a handle that reads the region from this host's replica."""
        key = name, consistency, allow_pickle
        region = self._replica_regions.get(key)
        if region is None or region._handle.closed:
            follower = self._start_follower()
            number, replicas, _ = follower.open_region(name)
            region = NearRegion(follower.mark._handle, name, number, replicas, allow_pickle)
            region._bind(self, name, allow_pickle)
            region._level = consistency
            region.follow(follower.mark, name, consistency == "eventual")
            self._replica_regions[key] = region
        return region

    @property
    def default(self) -> EtcdRegion:
        """The region "default"."""
        return self.region("default")

    def __getitem__(self, key: Any) -> Any:
        return self.default[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self.default[key] = value

    def __delitem__(self, key: Any) -> None:
        del self.default[key]

    def __contains__(self, key: Any) -> bool:
        return key in self.default

    __iter__ = None  # item access alone would make it look iterable

    def transaction(self, *, timeout: Duration | None = None) -> Any:
        """Start a transaction on `default`. Its `region(other)` adds other regions."""
        return self.default.transaction(timeout=timeout)

    def transact(
        self,
        function: Callable[[Any], Result],
        *,
        retries: Count = RETRIES,
        timeout: Duration | None = None,
    ) -> Result:
        """Call `function(transaction)` and commit, retrying on conflicts like `Region.transact`."""
        return self.default.transact(function, retries=retries, timeout=timeout)

    def _commit(self, request: dict[str, Any], timeout: Duration | None = None) -> dict[str, Any]:
        """Run an etcd transaction exactly once. See `Receipts.commit`."""
        self._wait_starts.record(timeout)
        reply = self._receipts.get().commit(request, timeout)
        if reply.get("succeeded"):
            self._observe(revision_of(reply), own=True)
        return reply

    def _write(self, request: dict[str, Any], timeout: Duration | None = None) -> dict[str, Any]:
        """Commit a change of the program's data, unless the calling thread has lost a lock."""
        return self._fences.get().commit(request, lambda fenced: self._commit(fenced, timeout))

    # ---- named objects -------------------------------------------------------------------------

    def lock(self, name: str, reentrant: bool | None = None) -> EtcdLock:
        """Return the `EtcdLock` with this name, which all machines share.

        Args:
            name: The lock's name.
            reentrant: Whether the holder may acquire it again. Defaults to the value that this
                process last passed for the name, or else to False.
        """
        if reentrant:
            self._reentrant_locks.add(name)
        elif reentrant is not None:
            self._reentrant_locks.discard(name)
        return EtcdLock(
            self._locks, name, isinstance(name, Hashable) and name in self._reentrant_locks
        )

    def counter(self, name: str) -> EtcdCounter:
        """Return the `EtcdCounter` with this name, which all machines share. It starts at 0."""
        self._gateway.check_open()
        return EtcdCounter(self, check_object_name(name))

    def queue(
        self,
        name: str,
        maxsize: Count | None = None,
        acknowledge: bool | None = None,
        *,
        replication_factor: Count | None = None,
    ) -> EtcdQueue:
        """Open or create a first-in, first-out queue that all machines share.

        Args:
            name: The queue's name, 1 to 255 bytes.
            maxsize: The most items that it holds. The default, 0, means no limit. Another value
                than before changes the existing queue for all processes, and discards no item.
            acknowledge: Whether items must be acknowledged. An item is delivered again seven to ten
                seconds after its consumer is killed, stopped or disconnected.
            replication_factor: Ignored, because each etcd member has a replica.

        Returns:
            The `EtcdQueue`.

        Raises:
            UsageError: If an argument is invalid, or the existing queue differs in `acknowledge`.
        """
        return open_queue(self, name, maxsize, acknowledge)

    def _share(self, key: object, create: Callable[[], Result]) -> Result:
        """Return the one object that this process has for a key while the object is in use."""
        with self._sharing.get():
            shared: Result = self._shared.get().setdefault(key, create())
            return shared

    # ---- sessions ------------------------------------------------------------------------------

    def _observe(self, revision: int, own: bool = False) -> None:
        """Make later reads of this process return nothing older than a revision."""
        self._observed = max(self._observed, revision)  # outlives the host's cluster
        follower = self._follower
        if follower is not None:
            follower.mark.observe(revision, own)

    def _observed_revision(self) -> int:
        """Return the latest revision that this process may have observed."""
        follower = self._follower
        return (
            self._observed
            if follower is None or follower.mark._handle.closed
            else follower.mark.started
        )

    def session(self, *, home: Count | None = None, after: bytes | None = None) -> EtcdSession:
        """Return a session, whose reads see all earlier calls of this process.

        Args:
            home: Ignored, because a host has one replica.
            after: The token of another session. This process then reads nothing older than that
                session has seen. Pickled regions and applications carry such a token.

        Raises:
            UsageError: If `after` is not a token.
        """
        if after is not None:
            try:
                self._observe(*_TOKEN.unpack(after))
            except (struct.error, TypeError) as error:
                raise UsageError(
                    f"cannot start a session: after must be a result of token(), not {after!r}"
                ) from error
        return EtcdSession(self)

    # ---- this host -----------------------------------------------------------------------------

    @property
    def host(self) -> Any:
        """This host's own `Cluster`, whose objects no other host sees."""
        with self._host_lock.get():
            if self._host is None or self._host.closed:
                if not self._open_count:
                    raise ClosedError(f"cannot use {redact(self.url)}: it is closed; open it again")
                # A task uses its node's cluster, whatever its name is.
                self._host = attached.own() or self._open_host(self.host_name)
            return self._host

    def _start_follower(self) -> Follower:
        with self._host_lock.get():
            host, follower = self.host, self._follower
            if follower is None or follower.mark._handle.closed:
                follower = Follower(self._gateway, self.name, self._prefix, host)
                follower.mark.observe(self._observed, own=True)
                self._follower = follower
            follower.start()
        follower.wait()  # outside the lock, so that other threads need not wait for etcd
        return follower

    @overload
    def map(
        self,
        function: Callable[[Item], Result],
        items: Iterable[Item],
        *,
        retries: Count = 0,
        progress: Callable[[int], None] | bool | None = None,
        task_timeout: Duration | None = None,
        return_exceptions: Literal[False] = False,
    ) -> list[Result]: ...

    @overload
    def map(
        self,
        function: Callable[..., Result],
        items: Iterable[Any],
        second_items: Iterable[Any],
        /,
        *more_items: Iterable[Any],
        retries: Count = 0,
        progress: Callable[[int], None] | bool | None = None,
        task_timeout: Duration | None = None,
        return_exceptions: Literal[False] = False,
    ) -> list[Result]: ...

    @overload
    def map(
        self,
        function: Callable[..., Result],
        items: Iterable[Any],
        *more_items: Iterable[Any],
        retries: Count = 0,
        progress: Callable[[int], None] | bool | None = None,
        task_timeout: Duration | None = None,
        return_exceptions: bool,
    ) -> list[Result | BaseException]: ...

    def map(
        self,
        function: Callable[..., Any],
        items: Iterable[Any],
        *more_items: Iterable[Any],
        retries: Count = 0,
        progress: Callable[[int], None] | bool | None = None,
        task_timeout: Duration | None = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Run `function(item)` for each item on this host's nodes. See `Cluster.map`."""
        results: list[Any] = self.host.map(
            function,
            items,
            *more_items,
            retries=retries,
            progress=progress,
            task_timeout=task_timeout,
            return_exceptions=return_exceptions,
        )
        return results

    def submit(
        self,
        function: Callable[..., Result],
        /,
        *args: Any,
        node: Count | None = None,
        near: Any = None,
        region: Region | None = None,
        retries: Count = 0,
        task_timeout: Duration | None = None,
        **kwargs: Any,
    ) -> TaskFuture[Result]:
        """Schedule `function(*args, **kwargs)` on a node of this host. See `Cluster.submit`."""
        future: TaskFuture[Result] = self.host.submit(
            function,
            *args,
            node=node,
            near=near,
            region=region,
            retries=retries,
            task_timeout=task_timeout,
            **kwargs,
        )
        return future

    def executor(
        self,
        max_workers: Count | None = None,
        *,
        retries: Count | None = None,
        task_timeout: Duration | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        max_tasks_per_child: Count | None = None,
        read_only_args: bool = False,
        memory_limit: Count | str | None = None,
        detach: bool = False,
        result_ttl: Duration | None = None,
    ) -> ClusterExecutor:
        """Create an executor on this host's nodes. See `Cluster.executor`."""
        if detach or result_ttl is not None:
            raise UsageError(
                "cannot detach the tasks of an etcd application: other hosts could not find them; "
                "use .host.executor(detach=True) and .host.task(id) on one host"
            )
        executor: ClusterExecutor = self.host.executor(
            max_workers,
            retries=retries,
            task_timeout=task_timeout,
            initializer=initializer,
            initargs=initargs,
            max_tasks_per_child=max_tasks_per_child,
            read_only_args=read_only_args,
            memory_limit=memory_limit,
        )
        return executor

    if not TYPE_CHECKING:  # so that type checkers report unknown attributes

        def __getattr__(self, name: str) -> Any:
            raise explain_missing(name)

    # ---- lifetime ------------------------------------------------------------------------------

    @property
    def closed(self) -> bool:
        """Whether this process has called `close` as often as `open`."""
        return self._open_count == 0

    def close(self) -> None:
        """Undo one call of `open`.

        The last call releases this process's locks, requeues its unacknowledged items and leaves
        the host's cluster. The application's objects then raise ClosedError.
        """
        with self._host_lock.get():
            self._open_count = max(0, self._open_count - 1)
            if self._open_count:
                return
            self._observed = self._observed_revision()
            follower, self._follower = self._follower, None
            host, self._host = self._host, None
            self._replica_regions.clear()
        self._leases.close()
        self._receipts.get().close()
        self._gateway.closed = True
        if (threads := self._call_threads.peek()) is not None:
            threads.close()
        with self._sharing.get():
            shared = list(self._shared.get().values())
        for each in shared:
            if isinstance(each, QueueWatcher):
                each.close()
        if follower is not None:
            follower.close()
        if host is not None and host is not attached.own():
            host.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<Application {redact(self.url)}, host {self.host_name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        token = self.session().token()
        return arrive, (self.url, self.host_name, self._gateway.timeout_s, token)

    def _identify_shared(self) -> tuple[Any, ...]:
        """Return what an actor's arguments compare, which excludes the session's revision."""
        return self.url, self.host_name

    @property
    def _leases(self) -> Leases:
        return self._process_leases.get()

    def _reduce_region(self, *settings: Any) -> tuple[Any, ...]:
        """Return the result of `__reduce__` for one of the application's regions."""
        return _region_again, (self, *settings)


class EtcdSession:
    """The counterpart of a cluster's `Session`. Created by `Application.session`."""

    def __init__(self, application: Application) -> None:
        self._application = application

    def region(self, name: str, **settings: Any) -> EtcdRegion:
        """Return a region like `Application.region`, at the level "causal" by default."""
        return self._application.region(name, **{"consistency": "causal", **settings})

    def token(self) -> bytes:
        """Return the revision that this process has observed, for `session(after=)` on any host."""
        return _TOKEN.pack(self._application._observed_revision())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        pass


def _create_threads(url: str, timeout_s: float) -> CallThreads:
    from dsm_native._store.regions.call_threads import CallThreads  # it imports asyncio

    return CallThreads(redact(url), timeout_s, UnreachableError)


@stably_named
def _region_again(
    application: Application, name: str, level: str, allow_pickle: bool
) -> EtcdRegion:
    """Unpickle a region. Stored pickles name this function."""
    if name.startswith(OWN_REGIONS):
        return application._locks
    return application.region(name, consistency=level, allow_pickle=allow_pickle)


_applications: dict[tuple[str, str], Application] = {}
opened_applications = _applications.keys()  # a live view, which is cheaper to test than a call
_received_revisions: dict[str, int] = {}  # by URL, also for applications that are not open
_opening = declare_lock()


def _find_twin(application: Application) -> Application:
    """Return an open application whose URL spells the same one differently, or else this one."""
    for other in _applications.values():
        if (
            (other.name, other.host_name) == (application.name, application.host_name)
            and not other.closed
            and set(other._gateway.members).intersection(application._gateway.members)
        ):
            return other
    return application


def open_application(
    url: str, timeout_s: float, host_name: str | None, open_host: OpenHost
) -> Application:
    """Return this process's application for a URL and host name, and count one use of it."""
    key = url, host_name or parse(url)[1]
    with _opening.get():
        application = _applications.get(key)
        if application is None or application.closed:
            application = Application(url, timeout_s, key[1], open_host)
            earlier_revisions = (
                other._observed
                for other in _applications.values()
                if other.name == application.name
            )
            application._observed = max(
                [_received_revisions.get(application.url, 0), *earlier_revisions]
            )
            application._fences = _find_twin(application)._fences
            _applications[key] = application
            attached.add_application(application)
        application._open_count += 1
        return application


@stably_named
def arrive(url: str, host_name: str, timeout_s: float, token: bytes) -> Application:
    """Unpickle an application with its session token. Stored pickles name this function."""
    for application in list(_applications.values()):  # an open one may have the password
        if (application.url, application.host_name) == (url, host_name) and not application.closed:
            break
    else:
        application = hooks.resolve("open")(url, host=host_name, lock_timeout=timeout_s)
    application.session(after=token)
    return application


def is_pickle_allowed() -> bool:
    """Return whether the URL of an open application has `allow_pickle=true`."""
    return any(each._allow_pickle and not each.closed for each in list(_applications.values()))


def observed_revisions() -> list[tuple[str, int]]:
    """Return each application's URL and observed revision, for `observe_revisions` elsewhere."""
    if not _applications:  # a node asks after each call of a map
        return []
    return [
        (application.url, application._observed_revision())
        for application in list(_applications.values())
        if application._observed_revision()
    ]


def observe_revisions(seen: list[tuple[str, int]]) -> None:
    """Make later reads return nothing older than another host's `observed_revisions`."""
    for url, revision in seen:
        with _opening.get():
            _received_revisions[url] = max(revision, _received_revisions.get(url, 0))
            for application in _applications.values():  # also a lower one, as etcd may be restored
                if application.url == url:
                    application._observe(revision)


def _revoke_leases() -> None:
    for application in list(_applications.values()):
        application._leases.revoke_held()
        application._receipts.get().close()


add_step("leases", _revoke_leases)
