"""`open`: attach to a named cluster or create it, from any number of processes at once.

A process first tries to attach, and creates the cluster if there is none. If another process wins
that race, it attaches again. The cluster has no owner and stops when the last process has left
(lifetime.h). Its creator chooses the settings.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Never, overload

from dsm_native._base.lifetime.refused_starts import record_resumption
from dsm_native._base.lifetime.stale_segments import clear_expired
from dsm_native._base.per_process import declare_lock
from dsm_native._base.validation import (
    START_TIMEOUT_S,
    check_count,
    check_flag,
    check_lock_timeout,
    check_name,
    cluster_name_of,
)
from dsm_native._base.workers.thread_limits import THREADS_MAX
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.expiry import end_if_expired
from dsm_native._cluster.residents import resume_residents
from dsm_native._cluster.settings import ClusterSettings
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header, rules
from dsm_native._native.parsing import AnyPath, Count, Duration, Size
from dsm_native._store import attached
from dsm_native._store.checkpoints.schedule import read_schedule
from dsm_native._store.checkpoints.visits import attach_reader
from dsm_native._store.regions.region import Region
from dsm_native._stored import stably_named
from dsm_native._tasks.nodes.lifetimes import THREADS_PER_NODE, ensure_guard, request_nodes, revive
from dsm_native.exceptions import (
    ClosedError,
    ClusterExistsError,
    ClusterNotFoundError,
    DSMError,
    UsageError,
)

if TYPE_CHECKING:
    from dsm_native._etcd.application import Application
    from dsm_native._etcd.url import EtcdURL
    from dsm_native._store.checkpoints.request import SavingRequest
    from dsm_native._store.health.detection import Detection

RETRY_S = 0.001
CHECKPOINT_LOCK = "\0checkpoints"  # held by the process that takes the periodic checkpoints
_DEFAULT: Any = object()  # the default of `linger`, for which None is a value

_opened: dict[str, OpenedCluster] = {}
_opening = declare_lock()


class OpenedCluster(Cluster):
    """The ownerless `Cluster` that `open` returns, shared by all callers in a process.

    It closes after as many calls of `close` as there were of `open`. If the cluster was stopped and
    recreated, the next call on this object attaches to the new one. Regions, arrays and locks that
    were opened earlier belong to the old cluster and raise `ClosedError`.
    """

    _open_count = 0
    _saves_without_owner = True
    _holds_checkpoint_lock = False
    _attachment: Handle
    _region: Region

    @property
    def _handle(self) -> Handle:
        if self._open_count and self._attachment.closed:
            self._reattach()
        return self._attachment

    @_handle.setter
    def _handle(self, handle: Handle) -> None:
        self._attachment = handle

    @property
    def default(self) -> Region:
        """The region named "default"."""
        if self._open_count and self._attachment.closed:
            self._reattach()
        return self._region

    @default.setter
    def default(self, region: Region) -> None:
        self._region = region

    @property
    def name(self) -> str:
        """The name by which other processes attach."""
        try:
            return self._handle.name
        except DSMError:  # its successor refuses this process, but calls on other clusters list it
            return self._attachment.name

    @property
    def closed(self) -> bool:
        """Whether `close` has been called as often as `open` in this process."""
        return self._open_count == 0

    def __reduce__(self) -> tuple[Any, ...]:
        return _reattach_opened, (self._attachment.name,)

    def _reattach(self) -> None:
        with _opening.get():
            if not self._open_count or not self._attachment.closed:
                return
            try:
                handle = Handle.attach(self._attachment.name)
            except ClusterNotFoundError:
                return  # the caller gets ClosedError from the old handle
            uses, self._open_count = self._open_count, 0
            timer, self._holds_checkpoint_lock = self._timer, False
            self._end_protection()
            try:
                self._set_up(handle, self._attachment.lock_timeout)
                self._start_event_log()
                self._protect(has_settings=timer is not None)
            finally:
                self._open_count, self._timer = uses, timer

    def close(self) -> None:
        """Undo one call of `open`. The last such call detaches this process.

        That call first waits for this process's tasks, as `Cluster.close` does. When the last
        process detaches, the cluster stops or starts to linger. Views stay valid.
        """
        super().close()

    def _close(self, waits: bool) -> None:
        try:
            if waits and self._open_count == 1:
                self._finish_tasks()
        finally:
            self._undo_open()

    def _undo_open(self) -> None:
        with _opening.get():
            self._open_count = max(0, self._open_count - 1)
            if self._open_count:
                return
            if _opened.get(self._attachment.name) is self:
                del _opened[self._attachment.name]
        self._shut_down()

    def _start_checkpoints(self, interval: float, path: str) -> None:
        """Start the checkpoint timer, unless it already runs in this process."""
        with _opening.get():
            if self._timer is None or not self._timer.running:
                self._holds_checkpoint_lock = False  # a forked child has neither timer nor lock
                self._start_timer(interval, path, self._claim_checkpoints)

    def _claim_checkpoints(self) -> bool:
        """Return whether this process takes the checkpoints. It has the role until it leaves."""
        if not self._holds_checkpoint_lock:
            self._holds_checkpoint_lock = self.lock(CHECKPOINT_LOCK).acquire(blocking=False)
        return self._holds_checkpoint_lock

    def _detach(self, is_owner: bool) -> None:
        try:
            if self._holds_checkpoint_lock and not (self._handle.forked or self._handle.closed):
                with contextlib.suppress(DSMError):  # a forked child does not hold it
                    self.lock(CHECKPOINT_LOCK).release()  # a view would retain it after the close
        finally:
            super()._detach(is_owner)

    def _shut_down(self, is_exit: bool = False) -> None:
        self._open_count = 0
        super()._shut_down(is_exit)


@overload
def open(  # type: ignore[overload-overlap]  # noqa: A001
    name: EtcdURL,
    nodes: Count | None = ...,
    replication_factor: Count | None = ...,
    *,
    linger: Duration | None = ...,
    lock_timeout: Duration = ...,
    threads_per_node: Count | None = ...,
    stripes: Count | None = ...,
    virtual_nodes: Count | None = ...,
    segment_bytes: Size | None = ...,
    recovery: str | None = ...,
    detection: str | Detection | None = ...,
    faults: bool | None = ...,
    scrub_bytes_per_s: Size | None = ...,
    host: str | None = ...,
) -> Application: ...
@overload
def open(  # noqa: A001
    name: str,
    nodes: Count | None = ...,
    replication_factor: Count | None = ...,
    *,
    linger: Duration | None = ...,
    lock_timeout: Duration = ...,
    threads_per_node: Count | None = ...,
    checkpoint_interval: Duration | None = ...,
    checkpoint_path: AnyPath | None = ...,
    restore: bool = ...,
    data_dir: AnyPath | None = ...,
    stripes: Count | None = ...,
    virtual_nodes: Count | None = ...,
    segment_bytes: Size | None = ...,
    recovery: str | None = ...,
    detection: str | Detection | None = ...,
    faults: bool | None = ...,
    scrub_bytes_per_s: Size | None = ...,
) -> Cluster: ...
@overload
def open(  # noqa: A001
    name: str,
    nodes: Count | None = ...,
    replication_factor: Count | None = ...,
    *,
    linger: Duration | None = ...,
    lock_timeout: Duration = ...,
    threads_per_node: Count | None = ...,
    stripes: Count | None = ...,
    virtual_nodes: Count | None = ...,
    segment_bytes: Size | None = ...,
    recovery: str | None = ...,
    detection: str | Detection | None = ...,
    faults: bool | None = ...,
    scrub_bytes_per_s: Size | None = ...,
    host: str | None,
) -> Application: ...
def open(  # noqa: A001 - called as dsm.open(...), like gzip.open and shelve.open
    name: str,
    nodes: Count | None = None,
    replication_factor: Count | None = None,
    *,
    linger: Duration | None = _DEFAULT,
    lock_timeout: Duration = 10.0,
    threads_per_node: Count | None = None,
    checkpoint_interval: Duration | None = None,
    checkpoint_path: AnyPath | None = None,
    restore: bool = False,
    data_dir: AnyPath | None = None,
    stripes: Count | None = None,
    virtual_nodes: Count | None = None,
    segment_bytes: Size | None = None,
    recovery: str | None = None,
    detection: str | Detection | None = None,
    faults: bool | None = None,
    scrub_bytes_per_s: Size | None = None,
    host: str | None = None,
    **unknown: Never,  # reported as UsageError
) -> Cluster | Application:
    """Attach to a named cluster, or create it. Any number of processes may call this at once.

    The cluster has no owner, so any process may be killed or restarted at any time. It ends
    `linger` seconds after its last process, however that ends, unless it has unsaved data. With
    `data_dir`, the data returns later. The call waits while another process creates the cluster.

    The creator chooses the settings. For a running cluster, an omitted setting matches any value.

    Args:
        name: The cluster's name. A URL "etcd://host:port,host:port/name" opens regions that many
            machines share instead. The settings then apply to this host's own cluster.
        nodes: Start this many node processes now. By default, the first task starts one per CPU.
        replication_factor: Replicas of each object, as for `Cluster`.
        linger: Seconds that the cluster stays after the last process has left. Defaults to 0. None
            keeps it until `dsm stop`. Set it if all processes may leave at once, as web workers do
            during a reload. A cluster from `dsm start` or with `detach=True` ignores it.
        lock_timeout: Seconds that a write may wait for a stripe's lock. The first call in a
            process sets it.
        threads_per_node: As for `Cluster`, for the nodes that this process starts or restarts.
        checkpoint_interval: Seconds between checkpoints. They continue for as long as the cluster
            exists, and every client takes one when it leaves.
        checkpoint_path: The directory for those checkpoints.
        restore: Whether a new cluster starts with the newest good checkpoint in that directory, if
            there is one.
        data_dir: A directory from which the cluster's data returns after a restart. It stands for
            `checkpoint_path=DIR/NAME`, `restore=True` and a default `checkpoint_interval` of 5 s.
        stripes: As for `Cluster`.
        virtual_nodes: As for `Cluster`.
        segment_bytes: As for `Cluster`.
        recovery: As for `Cluster`.
        detection: As for `Cluster`.
        faults: As for `Cluster`.
        scrub_bytes_per_s: As for `Cluster`.
        host: With an etcd URL, the name of this host's cluster. Defaults to the name in the URL.

    Returns:
        The `Cluster`. Repeated calls in one process return the same object, and a task on one of
        its nodes gets `current()`. An etcd URL returns an `Application`. Type checkers infer that
        if the URL is wrapped in `EtcdURL`, or if `host` is passed.

    Raises:
        UsageError: If a setting is invalid, or differs from that of the running cluster. Only
            `linger` can change: the newest value wins and is logged. Also if a backup has
            replaced the directory of a cluster with unsaved writes, or if the checkpoint has
            values of a write-back cache that may be outdated.
        OSError: If the directory for the checkpoints cannot be written or locked.
        StoreFullError: If /dev/shm has no space for a new cluster.
        CorruptError: If the existing segments are corrupt, or all checkpoints to restore from.
        LayoutError: If another release has created the cluster, unless it is unused and saved.
        LimitError: If 1,024 processes are already attached.
    """
    name = cluster_name_of(name)
    lock_timeout = check_lock_timeout(lock_timeout)
    keywords = {
        "nodes": nodes,
        "replication_factor": replication_factor,
        "stripes": stripes,
        "virtual_nodes": virtual_nodes,
        "segment_bytes": segment_bytes,
        "recovery": recovery,
        "detection": detection,
        "faults": faults,
        "scrub_bytes_per_s": scrub_bytes_per_s,
        **unknown,
    }
    requested: dict[str, Any] = {key: value for key, value in keywords.items() if value is not None}
    if linger is not _DEFAULT:
        requested["linger"] = linger
    saving = _parse_saving(name, checkpoint_interval, checkpoint_path, restore, data_dir)
    if type(name) is str and "://" in name:
        return _open_etcd(name, lock_timeout, host, threads_per_node=threads_per_node, **requested)
    if host is not None:
        raise UsageError(
            f"cannot open cluster {name!r}: 'host' applies only to etcd:// URLs; omit it"
        )
    if threads_per_node is not None:
        threads_per_node = check_count("threads_per_node", threads_per_node, 1, THREADS_MAX)
    settings = ClusterSettings(**requested)
    own = attached.own()
    if isinstance(own, Cluster) and name == own.name:
        return own
    cluster = _open_shared(check_name(name), settings, lock_timeout, saving)
    try:
        settings.check_matches(cluster._handle)
        _join_saving(cluster, saving)
        settings.apply(cluster._handle)
        if threads_per_node is not None:
            THREADS_PER_NODE.set(cluster._handle, threads_per_node)
        if nodes is not None:
            request_nodes(cluster._handle)
        if cluster._open_count == 1:
            resume_residents(cluster._handle)
    except BaseException:
        cluster.close()
        raise
    return cluster


def _parse_saving(
    name: str, interval: Any, path: Any, restore: bool, data_dir: Any
) -> SavingRequest | None:
    check_flag("restore", restore)
    if interval is None and path is None and data_dir is None and not restore:
        return None
    from dsm_native._store.checkpoints.request import parse_request

    return parse_request(name, interval, path, restore, data_dir)


def _join_saving(cluster: OpenedCluster, saving: SavingRequest | None) -> None:
    """Take part in the checkpoints, with the caller's settings or else the stored ones."""
    handle = cluster._handle
    if saving is not None:
        path = saving.join(handle)
        if saving.restores and (stored := read_schedule(handle)):
            cluster._start_checkpoints(min(saving.interval, stored[0]), stored[1])
        else:
            cluster._start_checkpoints(saving.interval, path)
    elif cluster._shares_saving() and (stored := read_schedule(handle)):
        cluster._start_checkpoints(*stored)
    cluster._protect(has_settings=saving is not None)


def _open_etcd(url: str, lock_timeout: float, host: str | None, **settings: Any) -> Application:
    from dsm_native._etcd import application

    open_host = partial(open, lock_timeout=lock_timeout, **settings)
    return application.open_application(url, lock_timeout, host, open_host)


@stably_named
def _reattach_opened(name: str) -> Cluster:
    """Unpickle an `OpenedCluster`. Stored pickles name this function."""
    known = _opened.get(name)
    return known if known is not None and not known.closed else open(name)


def _open_shared(
    name: str, settings: ClusterSettings, lock_timeout: float, saving: SavingRequest | None
) -> OpenedCluster:
    with _opening.get():
        cluster = _opened.get(name)
        if cluster is None or cluster._attachment.closed:
            handle = _attach_or_create(name, settings, saving)
            header.record_use(handle.descriptor, time.monotonic())
            ensure_guard(handle)
            cluster = OpenedCluster._of(handle, lock_timeout)
            cluster._start_event_log()
            _opened[name] = cluster
        cluster._open_count += 1
        return cluster


def _attach_or_create(name: str, settings: ClusterSettings, saving: SavingRequest | None) -> Handle:
    deadline = None
    while True:
        end_if_expired(name, rules.REOPEN)
        if saving is not None and saving.restores:
            from dsm_native._cluster.leftovers import remove_if_superseded

            remove_if_superseded(saving)
        if settings.may_conflict:
            check_as_visitor(name, settings.check_matches)
        if saving is not None:
            check_as_visitor(name, saving.check)
        record_resumption(name)
        try:
            handle = Handle.attach(name)
            revive(handle)
            return handle
        except ClusterNotFoundError:
            pass
        try:
            if saving is None or not saving.restores:
                return settings.create(name, owned=False)
            from dsm_native._cluster.resuming import create_restored

            return create_restored(saving, settings)
        except ClusterExistsError:  # another process created it first, however long that took
            deadline = deadline or time.monotonic() + START_TIMEOUT_S
            if time.monotonic() > deadline:
                raise
        time.sleep(RETRY_S)


def check_as_visitor(name: str, check: Callable[[Handle], object]) -> None:
    """Refuse conflicting settings before attaching, which would restart the linger time."""
    try:
        handle = attach_reader(name)
    except DSMError:  # the attachment that follows handles or reports it
        return
    try:
        check(handle)
    except UsageError:
        handle.close()
        if not clear_expired(name):  # its guard may have been killed
            raise
    except ClosedError:  # the cluster has just ended
        pass
    finally:
        handle.close()
