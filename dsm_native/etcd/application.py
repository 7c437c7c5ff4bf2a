"""The application that `dsm.open("etcd://a:2379,b:2379/shop")` returns.

Its regions are stored in etcd and shared by all machines. Features that need shared memory use the
host's own cluster, which is opened on first use.
"""

from __future__ import annotations

import atexit
import os
import re
import struct
import threading
from collections.abc import Callable, Iterable
from typing import Any, Self

from dsm_native import attached
from dsm_native._base.aliases.names import pickled_as
from dsm_native._base.validation import (
    OWN_REGIONS,
    check_level,
    check_name,
    check_region_name,
    redact,
)
from dsm_native._native import hooks
from dsm_native._native.parsing import as_choice
from dsm_native.etcd.access import Access, remove_password
from dsm_native.etcd.follower import Follower
from dsm_native.etcd.gateway import Gateway
from dsm_native.etcd.keyspace import application_prefix
from dsm_native.etcd.leases import Leases
from dsm_native.etcd.lock import EtcdLock
from dsm_native.etcd.near import NearRegion
from dsm_native.etcd.region import EtcdRegion
from dsm_native.exceptions import ClosedError, UsageError

SCHEME = "etcd"
PORT = 2379
_TOKEN = struct.Struct("<Q")
OpenHost = Callable[[str], Any]
# What is not carried to other machines, and what to take there.
PER_HOST = {
    "array": "Dask arrays, or Ray objects",
    "queue": "a broker, such as Redis streams or Celery; or tasks of HostsExecutor",
    "semaphore": "lock(name)",
    "barrier": "a counter by region.add(), and region.wait()",
    "event": "region.put(), and region.wait()",
    "condition": "region.wait()",
    "channel": "a broker; or region.put(), and region.wait()",
    "counter": "region.add()",
    "atomic": "region.add(), or region.apply()",
    "cache": "a region with put(ttl=…)",
    "checkpoint": "`etcdctl snapshot save`",
}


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
    texts = filter(None, map(str.strip, hosts.split(",")))
    members = tuple(_parse_member(text, redact(url)) for text in texts)
    return members, check_name(name.strip("/")), Access(userinfo, query)


def _parse_member(text: str, url: str) -> str:
    found = re.fullmatch(r"(\[[0-9A-Fa-f:.]+(?:%[\w.-]+)?\]|[\w.-]+)(?::([0-9]{0,5}))?", text)
    if found is None or not 0 < (port := int(found[2] or PORT)) < 65536:
        raise UsageError(
            f'an address is "etcd://host:port,host:port/name", and {text!r} in {url!r} is no '
            f"host with an optional port from 1 to 65535; write IPv6 in brackets, as [::1]:2379"
        )
    return f"{found[1]}:{port}"


class Application:
    """Regions that many machines share, and this host's own cluster. Created by `dsm.open`.

    `map`, `submit` and `executor` use this host's nodes. `dsm_native.scale` uses all hosts.
    """

    def __init__(self, url: str, patience_s: float, host_name: str, open_host: OpenHost) -> None:
        members, self.name, access = _split(url)
        if access.tls:
            access.load_context()  # report unreadable files now
        self.url, self.host_name = remove_password(url), host_name
        self._url_with_password = url
        self.prefix = application_prefix(self.name)
        self.gateway = Gateway(members, patience_s, access)
        self.leases = Leases(self.gateway)
        self.held = threading.local()  # locks
        self._open_host = open_host
        self._host: Any = None
        self._follower: Follower | None = None
        self._seen = 0
        self._near: dict[tuple[str, str, bool], NearRegion] = {}
        self._making = threading.RLock()
        self._uses = 0
        self.locks = EtcdRegion()
        self.locks._join(self, OWN_REGIONS + "locks", False)

    # ---- regions -------------------------------------------------------------------------------

    def region(
        self,
        name: str,
        *,
        consistency: str | None = None,
        replication_factor: int | None = None,
        allow_pickle: bool | None = None,
        conflict: Any = None,
        protocol: str | None = None,
        learners: int | None = None,
        ttl: float | None = None,
        max_bytes: int | str | None = None,
    ) -> EtcdRegion:
        """Return the region with this name. Regions do not need to be created.

        Args:
            name: The region's name.
            consistency: The level of this handle. "strong", the default, asks etcd for each read.
                "sequential", "causal" and "eventual" read this host's replica (see `NearRegion`).
            replication_factor: Ignored, because each etcd member has a replica.
            allow_pickle: Whether to read and write values other than `None`, `bool`, `int`,
                `float`, `str`, `bytes` and arrays. Defaults to False, because any client that can
                write to etcd could then run code here.
            conflict: Only "last_write_wins" is supported.
            protocol: Ignored, because Raft orders all writes.
            learners: Ignored.
            ttl: Not supported. Use `put(ttl=)`.
            max_bytes: Not supported.

        Raises:
            UsageError: If a setting is invalid or not supported.
            LimitError: If the level needs a replica and the host has reached its region limit.
            ClosedError: If the application is closed.
        """
        self.gateway.check_open()
        name, consistency = check_region_name(name), check_level(consistency)
        if ttl is not None or max_bytes is not None:
            raise UsageError("etcd evicts nothing, and its values expire one by one: put(ttl=…)")
        if as_choice(conflict, ["last_write_wins"]) not in (None, "last_write_wins"):
            raise UsageError(f"in etcd the last write wins, not {conflict!r}; merge by apply()")
        if consistency is not None and consistency != "strong":
            return self.near(name, consistency, allow_pickle is True)
        region = EtcdRegion()
        region._join(self, name, allow_pickle is True)
        return region

    def near(
        self, name: str, consistency: str = "sequential", allow_pickle: bool = False
    ) -> NearRegion:
        """Return a handle that reads the region from this host's replica."""
        key = name, consistency, allow_pickle
        region = self._near.get(key)
        if region is None or region._handle.closed:
            follower = self._following()
            number, copies, _ = follower.opened(name)
            region = NearRegion(follower.mark._handle, name, number, copies, allow_pickle)
            region._join(self, name, allow_pickle)
            region._level = consistency
            region.follow(follower.mark, name, consistency == "eventual")
            self._near[key] = region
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

    def lock(self, name: str) -> EtcdLock:
        """Return the `EtcdLock` with this name, which all machines share."""
        return EtcdLock(self.locks, name)

    def transaction(self, *, timeout: float | None = None) -> Any:
        """Start a transaction on `default`. Its `region(other)` adds other regions."""
        return self.default.transaction(timeout=timeout)

    def transact(self, function: Callable[[Any], Any], **options: Any) -> Any:
        """Call `function(transaction)` and commit, retrying on conflicts like `Region.transact`."""
        return self.default.transact(function, **options)

    # ---- sessions ------------------------------------------------------------------------------

    def see(self, revision: int, own: bool = False) -> None:
        """Make later reads of this process return nothing older than a revision."""
        self._seen = max(self._seen, revision)  # the host's cluster, and its mark, may be replaced
        follower = self._follower
        if follower is not None:
            follower.mark.see(revision, own)

    def seen(self) -> int:
        """The latest revision of which this process may have seen something."""
        follower = self._follower
        return (
            self._seen
            if follower is None or follower.mark._handle.closed
            else follower.mark.started
        )

    def session(self, *, after: bytes | None = None) -> EtcdSession:
        """Return a session, whose reads see all earlier calls of this process.

        Args:
            after: The token of another session. This process then reads nothing older than that
                session has seen. Pickled regions and applications carry such a token.

        Raises:
            UsageError: If `after` is not a token.
        """
        if after is not None:
            try:
                self.see(*_TOKEN.unpack(after))
            except (struct.error, TypeError) as error:
                raise UsageError(f"after must be what token() returned, not {after!r}") from error
        return EtcdSession(self)

    # ---- this host -----------------------------------------------------------------------------

    @property
    def host(self) -> Any:
        """This host's own cluster, for arrays, queues and other shared-memory objects."""
        with self._making:
            if self._host is None or self._host.closed:
                if not self._uses:
                    raise ClosedError(f"cannot use {redact(self.url)}: it is closed; open it again")
                # A task is on a host already, whatever that is called.
                self._host = attached.own() or self._open_host(self.host_name)
            return self._host

    def _following(self) -> Follower:
        with self._making:
            host, follower = self.host, self._follower
            if follower is None or follower.mark._handle.closed:
                follower = Follower(self.gateway, self.name, self.prefix, host)
                follower.mark.see(self._seen, own=True)
                self._follower = follower
            follower.start()
        follower.wait()  # for etcd, which nobody else needs to wait for
        return follower

    def map(self, function: Callable[[Any], Any], items: Iterable[Any], **options: Any) -> Any:
        """As `Cluster.map`, on the nodes of this host."""
        return self.host.map(function, items, **options)

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """As `Cluster.submit`, on the nodes of this host."""
        return self.host.submit(function, *args, **kwargs)

    def executor(self, **settings: Any) -> Any:
        """As `Cluster.executor`, on the nodes of this host."""
        return self.host.executor(**settings)

    def __getattr__(self, name: str) -> Any:
        if name in PER_HOST:
            raise UsageError(
                f"{name}() is for the processes of one host: take .host.{name}(…) there, and "
                f"between hosts {PER_HOST[name]}"
            )
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    # ---- lifetime ------------------------------------------------------------------------------

    @property
    def closed(self) -> bool:
        """Whether this process has called `close` as often as `open`."""
        return self._uses == 0

    def close(self) -> None:
        """Undo one call of `open`.

        The last call releases this process's locks and leaves the host's cluster. The application's
        regions then raise ClosedError.
        """
        with self._making:
            self._uses = max(0, self._uses - 1)
            if self._uses:
                return
            self._seen = self.seen()
            follower, self._follower = self._follower, None
            host, self._host = self._host, None
            self._near.clear()
        self.leases.end()
        self.gateway.closed = True
        if follower is not None:
            follower.end()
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
        return arrive, (self._url_with_password, self.host_name, self.gateway.patience_s, token)

    def _forked(self) -> None:
        self._making = threading.RLock()
        self.leases = Leases(self.gateway)
        if self._follower is not None:
            self._follower.forked()

    def region_again(self, *settings: Any) -> tuple[Any, ...]:
        """What a pickled region is."""
        return _region_again, (self, *settings)


class EtcdSession:
    """The counterpart of a cluster's `Session`. Created by `Application.session`."""

    def __init__(self, application: Application) -> None:
        self._application = application

    def region(self, name: str, **settings: Any) -> EtcdRegion:
        """As `Application.region`, causal by default."""
        return self._application.region(name, **{"consistency": "causal", **settings})

    def token(self) -> bytes:
        """Return what this process has seen, for `session(after=)` on any host."""
        return _TOKEN.pack(self._application.seen())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        pass


@pickled_as("dsm_native.backends.application")
def _region_again(application: Application, name: str, level: str, pickles: bool) -> EtcdRegion:
    if name.startswith(OWN_REGIONS):
        return application.locks
    return application.region(name, consistency=level, allow_pickle=pickles)


_open: dict[tuple[str, str], Application] = {}
_handed: dict[str, int] = {}  # by address, for those too that are not open yet
_opening = threading.Lock()


def open_application(
    url: str, patience_s: float, host_name: str | None, open_host: OpenHost
) -> Application:
    """The application of that address, one object for the whole process."""
    key = url, host_name or parse(url)[1]
    with _opening:
        found = _open.get(key)
        if found is None or found.closed:
            found = Application(url, patience_s, key[1], open_host)
            before = (each._seen for each in _open.values() if each.name == found.name)
            found._seen = max([_handed.get(found.url, 0), *before])
            _open[key] = found
            attached.add_application(found)
        found._uses += 1
        return found


@pickled_as("dsm_native.backends.application")
def arrive(url: str, host_name: str, patience_s: float, token: bytes) -> Application:
    """Where a pickled application arrives: what is read there is no older than what was seen."""
    found = _open.get((url, host_name))
    if found is None or found.closed:
        found = hooks.resolve("open")(url, host=host_name, lock_timeout=patience_s)
    found.session(after=token)
    return found


def revisions() -> list[tuple[str, int]]:
    """What this process has seen of all applications, for `see_all` on another host."""
    return [(each.url, each.seen()) for each in list(_open.values()) if each.seen()]


def see_all(seen: list[tuple[str, int]]) -> None:
    """Make later reads return nothing older than the result of another host's `revisions`."""
    for url, revision in seen:
        with _opening:
            _handed[url] = max(revision, _handed.get(url, 0))
            for each in _open.values():  # a lower one, too: etcd may have been put back
                if each.url == url:
                    each.see(revision)


def _end() -> None:
    for application in list(_open.values()):
        application.leases.end()


def _after_fork() -> None:
    global _opening
    _opening = threading.Lock()  # another thread of the parent may have been opening
    for application in _open.values():
        application._forked()


atexit.register(_end)
os.register_at_fork(after_in_child=_after_fork)
