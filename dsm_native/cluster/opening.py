"""`open`: joins the cluster of a name, or makes it, for processes of which none is the first.

Whoever comes attaches; if there is nothing to attach to, he makes it; if somebody was faster, he
attaches to that. Nobody owns what comes of it: it ends when the last has left (lifetime.h). Its
settings are its maker's; who asks for others is told.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from dsm_native import attached
from dsm_native._base import stale_segments
from dsm_native._base.validation import (
    NODES_MAX,
    SCRUB_BYTES_PER_S,
    START_TIMEOUT_S,
    STRIPES,
    THREADS_MAX,
    check_count,
    check_flag,
    check_lock_timeout,
    check_name,
    check_saving,
    check_stripes,
    processors,
    scrub_pace,
)
from dsm_native._native.handle import FOREVER_MS, Handle
from dsm_native._native.members import clear, sizes, watching
from dsm_native._native.nodes import VIRTUAL_NODES, VIRTUAL_NODES_MAX, get_virtual_nodes
from dsm_native.cluster.cluster import Cluster
from dsm_native.exceptions import ClusterExistsError, ClusterNotFoundError, UsageError
from dsm_native.nodes.lifetimes import (
    LINGER_MAX_S,
    THREADS_PER_NODE,
    ensure_guard,
    ensure_nodes,
    revive,
)
from dsm_native.regions.region import Region

if TYPE_CHECKING:
    from dsm_native.cache.cache import Cache

LOOK_S = 0.001
SAVING = "\0checkpoints"  # the lock of who takes them
PAGE = 4096
_DEFAULT: Any = object()  # of `linger`, for which None is a value

_opened: dict[str, OpenedCluster] = {}
_opening = threading.Lock()


class OpenedCluster(Cluster):
    """What `open` returns: a `Cluster` that nobody owns, shared by all who open it in a process.

    It is closed when it was closed as often as it was opened. If the cluster was stopped and
    somebody has made it anew, the next call on this object joins that one. Regions, arrays and
    locks that were taken from it before belong to the one that has ended: ClosedError.
    """

    _uses = 0
    _saving = False
    _joined: Handle
    _region: Region

    @property
    def _handle(self) -> Handle:
        if self._uses and self._joined.closed:
            self._join_again()
        return self._joined

    @_handle.setter
    def _handle(self, handle: Handle) -> None:
        self._joined = handle

    @property
    def default(self) -> Region:
        """The region "default"."""
        if self._uses and self._joined.closed:
            self._join_again()
        return self._region

    @default.setter
    def default(self, region: Region) -> None:
        self._region = region

    @property
    def closed(self) -> bool:
        """Whether it was closed here as often as it was opened."""
        return self._uses == 0

    def __reduce__(self) -> tuple[Any, ...]:
        return _arrive, (self._joined.name,)

    def _join_again(self) -> None:
        with _opening:
            if not self._uses or not self._joined.closed:
                return
            try:
                handle = Handle.attach(self._joined.name)
            except ClusterNotFoundError:
                return  # who asked is told that it has ended
            uses, self._uses = self._uses, 0
            timer, self._saving = self._timer, False
            try:
                self._set_up(handle, self._joined.lock_timeout)
                self._keep_log()
            finally:
                self._uses, self._timer = uses, timer

    def close(self) -> None:
        """Leaves the cluster, at the last of as many calls as there were of `open`.

        The last process to leave ends the cluster, or lets it linger. Views stay valid.
        """
        with _opening:
            self._uses = max(0, self._uses - 1)
            if self._uses:
                return
            if _opened.get(self._joined.name) is self:
                del _opened[self._joined.name]
        self._shut_down()

    def _save(self, interval: float, path: str) -> None:
        """From now on, unless it is done here already."""
        from dsm_native.checkpoints.timer import CheckpointTimer

        with _opening:
            if self._timer is None or not self._timer.running:
                self._saving = False  # in a forked child, timer and lock are the parent's
                self._timer = CheckpointTimer(self, interval, path, self._saves)

    def _saves(self) -> bool:
        """Whether this process is the one to take checkpoints: until it ends, in whatever way."""
        if not self._saving:
            self._saving = self.lock(SAVING).acquire(blocking=False)
        return self._saving

    def _shut_down(self) -> None:
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.close()
        self._uses = 0
        super()._shut_down()


def open(  # noqa: A001 - it is for dsm.open(...), as in gzip, shelve and others
    name: str,
    nodes: int | None = None,
    replication_factor: int | None = None,
    *,
    linger: float | None = _DEFAULT,
    lock_timeout: float = 10.0,
    threads_per_node: int | None = None,
    checkpoint_interval: float | None = None,
    checkpoint_path: str | os.PathLike[str] | None = None,
    **settings: Any,
) -> Cluster:
    """Joins the cluster of that name, or makes it: from any number of processes at once.

    Nobody owns it. Any process may be killed or restarted at any time; the cluster ends when the
    last one has left, or `linger` seconds later (None: it stays until `dsm stop`); give it where
    all may leave at once, as web workers do at a reload. If all were killed at once, the next to
    open it finds it with its data. nodes: has that many node processes started now; by default the
    first task has them started, one per processor. settings: stripes, segment_bytes, recovery,
    virtual_nodes, detection, faults and scrub_bytes_per_s, as for `Cluster`.
    threads_per_node: as for `Cluster`, of nodes that this process starts or restarts.
    checkpoint_interval, checkpoint_path: as for `Cluster`; of all processes that pass them one
    takes the checkpoints, and another when that has gone.

    Settings are for who makes the cluster. If it runs, what is left out is taken as it is, and
    what is given and differs raises UsageError. Called again in the same process it returns the
    same object; in a task on a node of that cluster it is `current()`. Waits for who is making it.
    StoreFullError, CorruptError, and LimitError beyond 192 processes.

    "etcd://host:port,host:port/name" opens regions that many machines share, see `Application`.
    Settings are then those of this host's own cluster, whose name is `name` too, or `host=`.
    """
    lock_timeout = check_lock_timeout(lock_timeout)
    if type(name) is str and "://" in name:
        if checkpoint_interval is not None or checkpoint_path is not None:
            raise UsageError("what is in etcd is saved by `etcdctl snapshot save`, not from here")
        settings.update(nodes=nodes, replication_factor=replication_factor, linger=linger)
        return _open_remote(name, lock_timeout, threads_per_node=threads_per_node, **settings)
    if threads_per_node is not None:
        check_count("threads_per_node", threads_per_node, 1, THREADS_MAX)
    saving = check_saving(checkpoint_interval, checkpoint_path)
    given = {"nodes": nodes, "replication_factor": replication_factor, **settings}
    given = {key: value for key, value in given.items() if value is not None}
    if linger is not _DEFAULT:
        given["linger"] = linger
    asked = {key: _stored(key, value) for key, value in given.items()}
    here = attached.own()
    if here is not None and name == here.name:
        return here
    cluster = _shared(check_name(name), asked, lock_timeout)
    try:
        _compare(cluster._handle, asked, given)
        if threads_per_node is not None:
            cluster._handle.kept[THREADS_PER_NODE] = threads_per_node
        if nodes is not None:
            ensure_nodes(cluster._handle)
        if saving is not None:
            cluster._save(*saving)
    except BaseException:
        cluster.close()
        raise
    return cluster


def _open_remote(
    url: str, lock_timeout: float, host: str | None = None, **settings: Any
) -> Cluster:
    from dsm_native.etcd import application  # here, since few need it

    open_host = partial(open, lock_timeout=lock_timeout, **settings)
    opened: Any = application.open_application(url, lock_timeout, host, open_host)
    return cast(Cluster, opened)  # it has what of a cluster can be carried to many machines


class CacheOfFramework:
    """A property of an adapter: its cache, of the next cluster when one has ended."""

    def __init__(self, opened: Callable[[Any], Cache]) -> None:
        self._opened = opened

    def __get__(self, adapter: Any, _owner: type) -> Cache:
        found: Cache | None = vars(adapter).get("_shared_cache")
        if found is None or found.handle.closed:
            found = vars(adapter)["_shared_cache"] = self._opened(adapter)
        return found


def open_cache_of(name: str, cache: str, options: Mapping[str, Any]) -> Cache:
    """A cluster's cache, for frameworks: the options are those of `open` and `Cluster.cache`."""
    from dsm_native.cache.settings import CacheSettings

    known = {*CacheSettings._fields, "copies"} - {"replication_factor"}  # that is the cluster's
    settings = {key: value for key, value in options.items() if key in known}
    rest = {key: value for key, value in options.items() if key not in settings}
    return open(name, **rest).cache(cache, **settings)


def _arrive(name: str) -> Cluster:
    """Where a pickled handle arrives."""
    known = _opened.get(name)
    return known if known is not None and not known.closed else open(name)


def _shared(name: str, asked: dict[str, Any], lock_timeout: float) -> OpenedCluster:
    with _opening:
        cluster = _opened.get(name)
        if cluster is None or cluster._joined.closed:
            handle = _join_or_make(name, asked)
            ensure_guard(handle)
            cluster = OpenedCluster._of(handle, lock_timeout)
            cluster._keep_log()
            _opened[name] = cluster
        cluster._uses += 1
        return cluster


def _join_or_make(name: str, asked: dict[str, Any]) -> Handle:
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            handle = Handle.attach(name)
            revive(handle)
            return handle
        except ClusterNotFoundError:
            pass
        except UsageError:  # of another PID namespace, as that of a container's former run
            if not clear(name):
                raise
        try:
            return _make(name, {**_defaults(asked), **asked})
        except ClusterExistsError:  # somebody was faster
            if time.monotonic() > deadline:
                raise
        time.sleep(LOOK_S)


def _defaults(asked: dict[str, Any]) -> dict[str, Any]:
    from dsm_native.health.detection import check_detection

    copies = asked.get("replication_factor", 1)
    nodes = asked.get("nodes", max(copies, min(processors(), NODES_MAX)))
    return {
        "nodes": nodes,
        "replication_factor": min(2, nodes),
        "linger": 0,
        "stripes": STRIPES,
        "virtual_nodes": VIRTUAL_NODES,
        "segment_bytes": 0,
        "recovery": "takeover",
        "detection": check_detection("default"),
        "faults": False,
        "scrub_bytes_per_s": scrub_pace(SCRUB_BYTES_PER_S),
    }


def _make(name: str, made: dict[str, Any]) -> Handle:
    from dsm_native.health.detection import packed

    check_count("replication_factor", made["replication_factor"], 1, made["nodes"])
    stale_segments.clean_expired()
    return Handle.create(
        name,
        *(made["nodes"], made["replication_factor"], made["stripes"], made["segment_bytes"]),
        packed(made["detection"], made["recovery"], made["faults"]),
        scrub_kib_per_s=made["scrub_bytes_per_s"],
        linger_ms=made["linger"],
        virtual_nodes=made["virtual_nodes"],
    )


def _stored(key: str, value: Any) -> Any:
    """A setting as the cluster keeps it. UsageError."""
    if key == "linger":
        if value is None or value == math.inf:
            return FOREVER_MS
        return math.ceil(min(check_lock_timeout(value, "linger"), LINGER_MAX_S) * 1000)
    if key in ("detection", "recovery"):
        from dsm_native.health import detection

        if key == "recovery":
            return detection.check_recovery(value)
        numbers = detection.packed(detection.check_detection(value), "takeover", False)
        return detection.unpacked(numbers)[0]
    checks: dict[str, Callable[[Any], Any]] = {
        "nodes": partial(check_count, key, low=1, high=NODES_MAX),
        "replication_factor": partial(check_count, key, low=1, high=5),
        "stripes": check_stripes,
        "virtual_nodes": partial(check_count, key, low=1, high=VIRTUAL_NODES_MAX),
        "segment_bytes": lambda size: -(-check_count(key, size, 0, 1 << 40) // PAGE) * PAGE,
        "faults": partial(check_flag, key),
        "scrub_bytes_per_s": scrub_pace,
    }
    if key not in checks:
        raise UsageError(
            f"open() has no setting {key!r}; it has linger, detection, recovery, "
            f"{', '.join(checks)}"
        )
    return checks[key](value)


def _compare(handle: Handle, asked: dict[str, Any], given: dict[str, Any]) -> None:
    """UsageError if the cluster was made with others than the given settings."""
    made: dict[str, Any] = {**sizes(handle), "virtual_nodes": get_virtual_nodes(handle)}
    if not asked.keys() <= made.keys():
        from dsm_native.health import detection

        made["detection"], made["recovery"], made["faults"] = detection.unpacked(watching(handle))
    for key, value in asked.items():
        if made[key] != value and (key, value) != ("segment_bytes", 0):
            found = _shown(key, made[key])
            raise UsageError(
                f"cluster {handle.name!r} was made with {key}={found!r}, not "
                f"{given[key]!r}; leave the setting out, or `dsm stop {handle.name}` first"
            )


def _shown(key: str, value: Any) -> Any:
    if key == "linger":
        return None if value > LINGER_MAX_S * 1000 else value / 1000
    return value * 1024 if key == "scrub_bytes_per_s" else value


def _after_fork() -> None:
    global _opening
    _opening = threading.Lock()  # another thread of the parent may have been opening


attached.open_again = open
os.register_at_fork(after_in_child=_after_fork)
