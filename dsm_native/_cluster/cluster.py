"""`Cluster`: creating, attaching to and closing a cluster.

The owner, which calls `Cluster(...)`, creates the segments and starts the nodes. They stop when it
closes the cluster. Other processes join with `attach(name)` or by unpickling a handle. Every
process reads and writes the segments directly. The node processes run tasks, detect failures and
compute pending checksums.

Most methods come from the mixins in this package, one for each subject.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Self, cast

from dsm_native._base.exit_steps import add_step, note_interrupted_exit, run_all_steps
from dsm_native._base.lifetime import stale_segments
from dsm_native._base.lifetime.refused_starts import record_acceptance
from dsm_native._base.lifetime.spare_nodes import remove_idle
from dsm_native._base.per_process import PerProcess, close_values
from dsm_native._base.validation import (
    SCRUB_BYTES_PER_S,
    STRIPES,
    check_count,
    check_lock_timeout,
    check_name,
    check_saving,
    check_size,
    cluster_name_of,
)
from dsm_native._base.workers.thread_limits import THREADS_MAX
from dsm_native._cluster.elastic import PACE_MAX, Elastic
from dsm_native._cluster.expiry import end_if_expired
from dsm_native._cluster.maintenance import Maintenance
from dsm_native._cluster.named import NamedObjects
from dsm_native._cluster.on_host import find_current
from dsm_native._cluster.residents import awaiting_residents, leave_held_tasks, watch_held_tasks
from dsm_native._cluster.saving import Saving
from dsm_native._cluster.settings import ClusterSettings, default_node_count
from dsm_native._cluster.tasks import Tasks
from dsm_native._native import upstream
from dsm_native._native.cluster.handle import VISITOR, Handle, close_all, end_with_interpreter
from dsm_native._native.cluster.nodes import VIRTUAL_NODES, node_table, set_pace
from dsm_native._native.lifetime import rules
from dsm_native._native.parsing import AnyPath, Count, Duration, Size
from dsm_native._native.weak_set import WeakSet
from dsm_native._store import attached
from dsm_native._store.arrays.exports import stay_for_exports
from dsm_native._store.checkpoints.final import SaveLock, retry_if_interrupted
from dsm_native._store.checkpoints.visits import attach_reader
from dsm_native._store.health import unlinking
from dsm_native._store.health.log import EventLog
from dsm_native._tasks.nodes.lifetimes import (
    RECOVERY_SOURCE,
    THREADS_PER_NODE,
    revive,
)
from dsm_native._tasks.shipping import import_guard
from dsm_native.exceptions import ClosedError, UsageError

if TYPE_CHECKING:
    from dsm_native._cluster.dashboard.server import Dashboard
    from dsm_native._store.checkpoints.loss_filler import LossFiller
    from dsm_native._store.health.detection import Detection
    from dsm_native._tasks.nodes.supervisor import Supervisor

DEFAULT_REGION = "default"
FINALIZER_PRIORITY = -1000  # runs after the other finalizers of `multiprocessing`


def _recovery_source(recover_from: Any, checkpoint_path: Any, recovery: str) -> str | None:
    if recover_from is None:
        return None
    from dsm_native._store.checkpoints.loss_filler import check_recover_from

    return check_recover_from(recover_from, checkpoint_path, recovery)


def _refuse_misplaced_name(**counts: object) -> None:
    """Explain `Cluster("shop")`, where the name is not the first argument as it is in `open`."""
    for setting, value in counts.items():
        if isinstance(value, str) and stale_segments.NAME.fullmatch(value) and not value.isdigit():
            raise UsageError(
                f"{setting} must be an int, not {value!r}; to name the cluster, write "
                f"Cluster(name={value!r})"
            )


_closing: set[Cluster] = set()  # a daemon thread may be closing one when the interpreter exits


class Cluster(NamedObjects, Elastic, Tasks, Saving, Maintenance):
    """Start node processes and store replicated objects in shared memory.

    The calling process owns the cluster. Use it as a context manager: leaving the block stops the
    nodes and removes the segments from /dev/shm.

    Args:
        nodes: The number of node processes, from 1 to 63. Defaults to the number of CPUs.
        replication_factor: Replicas of each object on distinct nodes, from 1 to 5 and at most
            `nodes`. Defaults to 2, or 1 with one node.
        name: The name by which other processes attach. Defaults to a random name.
        stripes: Partitions of the key space, a power of two up to 65,536. More stripes reduce
            contention and use more memory.
        virtual_nodes: Points on the hash ring per unit of a node's weight, from 1 to 4,096.
        segment_bytes: Address space reserved per node. Memory is allocated as needed. Defaults to
            the size of /dev/shm.
        lock_timeout: Seconds that a write may wait for a stripe's lock.
        detach: Whether the cluster outlives this process, until `dsm stop NAME`.
        recovery: The response to a node's death. With "takeover", a new process repairs and takes
            over its segment. With "rebuild", the segment counts as lost. With "none", the death is
            only reported.
        detection: When an unresponsive node counts as hung and is killed: "default" (3 s), "fast"
            (0.4 s), "relaxed" (20 s) or a `Detection`.
        faults: Whether `cluster.faults` may inject faults.
        scrub_bytes_per_s: Bytes that each node checks for corruption per second. Defaults to 16
            MiB. 0 disables scrubbing.
        rebalance_bytes_per_s: The copy rate limit when nodes are added or removed. 0 selects 100
            MiB.
        checkpoint_interval: Seconds between checkpoints, which a thread of this process takes.
            `close` takes one more, and raises if that fails.
        checkpoint_path: The directory for those checkpoints.
        recover_from: A checkpoint from which lost objects are refilled as soon as the loss is
            detected: a path, or "checkpoint" for `checkpoint_path`. See the method `recover_from`.
            By default, they stay lost.
        threads_per_node: Threads of BLAS, OpenMP, NumExpr and Numba in each node. Without it or a
            thread variable, all but Numba get the CPUs divided by the nodes.

    Attributes:
        default: The region named "default". Item access on the cluster uses it.

    Raises:
        ClusterExistsError: If a cluster of that name is in use, lingers or has unsaved data.
        StoreFullError: If /dev/shm has no space for the cluster.
        UsageError: If a setting is invalid.
        NodeLostError: If a node process cannot be started.
    """

    _filler: LossFiller | None = None

    def __init__(
        self,
        nodes: Count | None = None,
        replication_factor: Count | None = None,
        name: str | None = None,
        *,
        stripes: Count = STRIPES,
        virtual_nodes: Count = VIRTUAL_NODES,
        segment_bytes: Size = 0,
        lock_timeout: Duration = 10.0,
        detach: bool = False,
        recovery: str = "takeover",
        detection: str | Detection = "default",
        faults: bool = False,
        scrub_bytes_per_s: Size = SCRUB_BYTES_PER_S,
        rebalance_bytes_per_s: Size = 0,
        checkpoint_interval: Duration | None = None,
        checkpoint_path: AnyPath | None = None,
        recover_from: AnyPath | None = None,
        threads_per_node: Count | None = None,
        _seed: int = 0,
        _fill: Callable[[Handle], None] | None = None,
        _private: bool = False,
    ) -> None:
        name = cluster_name_of(name)
        existing = import_guard.existing(name, attached.own(), attached.reattach)
        if existing is not None:
            self.__dict__ = existing.__dict__  # one cluster, however often its module is imported
            attached.keep(existing)
            return
        if name is None:
            _refuse_misplaced_name(nodes=nodes, replication_factor=replication_factor)
        settings = ClusterSettings(
            nodes=default_node_count() if nodes is None else nodes,
            **({} if replication_factor is None else {"replication_factor": replication_factor}),
            stripes=stripes,
            virtual_nodes=virtual_nodes,
            segment_bytes=segment_bytes,
            recovery=recovery,
            detection=detection,
            faults=faults,
            scrub_bytes_per_s=scrub_bytes_per_s,
        )
        pace = check_size("rebalance_bytes_per_s", rebalance_bytes_per_s, 0, PACE_MAX)
        lock_timeout = check_lock_timeout(lock_timeout)
        if threads_per_node is not None:
            threads_per_node = check_count("threads_per_node", threads_per_node, 1, THREADS_MAX)
        if detach and name is None:
            raise UsageError("cannot detach a cluster without a name; pass name= for `dsm stop`")
        schedule = check_saving(checkpoint_interval, checkpoint_path)
        source = _recovery_source(recover_from, checkpoint_path, settings.recovery)
        name = check_name(import_guard.new_name(_private) if name is None else name)
        from dsm_native._tasks.nodes.supervisor import Supervisor

        handle = settings.create(name, owned=True, hash_seed=_seed)
        THREADS_PER_NODE.set(handle, threads_per_node)
        if source is not None:
            RECOVERY_SOURCE.set(handle, source)
        supervisor = Supervisor(handle, handle.worker_count, settings.recovery != "none")
        try:
            if _fill is not None:
                handle.lock_timeout = lock_timeout
                fill_hidden(handle, lambda _: supervisor.start_early(), _fill)
            self._set_up(handle, lock_timeout)
            set_pace(handle, pace)
            self._detached = detach
            self._start(supervisor, source, schedule)
        except BaseException:
            supervisor.end_early()
            raise

    def _start(
        self, supervisor: Supervisor, recover_from: str | None, schedule: tuple[float, str] | None
    ) -> None:
        """Start the nodes and background threads of a new cluster, or remove it on failure."""
        try:
            self._handle.start_service()
            self._start_filler(recover_from)
            self._start_nodes(supervisor)
            if self._detached:
                self._handle.detach()
            if schedule is not None:
                from dsm_native._store.checkpoints.request import SavingRequest

                path = SavingRequest(self.name, *schedule).join(self._handle)
                self._start_timer(schedule[0], path, lambda: True)
                self._protect(has_settings=True)
            self._start_event_log()
        except BaseException:
            self._shut_down()
            raise

    def _start_filler(self, source: str | None) -> None:
        if source is not None:
            from dsm_native._store.checkpoints.loss_filler import LossFiller

            self._filler = LossFiller(self._handle, source)

    def _start_event_log(self) -> None:
        self._log = EventLog(self._handle)
        self._subscriptions.add(self._log.subscription)

    def _start_nodes(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        supervisor.start_all()
        from dsm_native._tasks.scheduling.scheduler import Scheduler  # while the nodes start

        self._scheduler = Scheduler(self._handle, supervisor)
        self._scheduler.start()
        import dsm_native._tasks.scheduling.startup  # noqa: F401

        self._scheduler.wait_until(supervisor.started, None)

    def _set_up(self, handle: Handle, lock_timeout: float) -> None:
        self._timer, self._is_saved = None, False
        self._save_lock = PerProcess(SaveLock)
        handle.lock_timeout = lock_timeout
        self._handle = handle
        self._owner_pid = os.getpid() if handle.owner else 0
        self._detached = False
        self._is_visitor = False
        self._scheduler = None
        self._supervisor = None
        self._subtasks = None
        self._submitters = {}
        self._regions = {}
        self._caches = {}
        self._region_ttls = {}
        self._dashboard: Dashboard | None = None
        self._subscriptions = WeakSet()
        unlinking.watch_in_children(handle)
        if os.getpid() == 1:
            from dsm_native._tasks.nodes.orphans import start_reaper

            start_reaper()
        attached.add(self)
        try:
            self.default = self.region(DEFAULT_REGION)
        except BaseException:
            self._shut_down()
            raise

    @classmethod
    def _of(cls, handle: Handle, lock_timeout: float) -> Self:
        self = cls.__new__(cls)
        self._set_up(handle, lock_timeout)
        return self

    # ---- state ----------------------------------------------------------------------------------

    @property
    def node_count(self) -> int:
        """The number of nodes, excluding those that are being removed."""
        remove_idle(self._handle)
        return sum(state == "up" for state, _, _ in node_table(self._handle).values())

    @property
    def node_id(self) -> int | None:
        """The id of the node that this process runs, or None if it is not a node of the cluster.

        A process that replaces a killed one has the same id.
        """
        node = attached.own()
        if node is None or node.name != self.name or node._subtasks is None:
            return None
        return node._subtasks.node if node._subtasks.pid == os.getpid() else None

    def stats(self) -> dict[str, Any]:
        """Collect sizes and counts without waiting for any other process.

        Returns:
            Plain data about the nodes, attached processes, regions, caches, arrays, queues,
            channels, held locks, actors, detached tasks and background failures. "bytes" has the
            size of each object, and "memory" divides the shared memory by use.
        """
        from dsm_native._cluster.inventory import take_inventory

        remove_idle(self._handle)
        return take_inventory(self)

    def dashboard(self, port: Count | None = None) -> Dashboard:
        """Serve a live, read-only page about the cluster on 127.0.0.1.

        The page shows tasks, memory, locks, queues, replicas and failures. This process serves it,
        and only to clients that have its link. A second call returns the running dashboard.

        Args:
            port: The TCP port. Defaults to any free port.

        Returns:
            The `Dashboard`.

        Raises:
            UsageError: If the port is in use.
            ClosedError: If the cluster is closed.
        """
        from dsm_native._cluster.dashboard.server import Dashboard

        if self._handle.closed:
            raise ClosedError(f"cannot start the dashboard: cluster {self.name!r} is closed")
        dashboard = self._dashboard
        if (
            dashboard is None
            or dashboard.pid != os.getpid()
            or port not in (None, 0, dashboard.port)
        ):
            if dashboard is not None:
                dashboard.close()
            dashboard = self._dashboard = Dashboard(self, port or 0)
        return dashboard

    @property
    def closed(self) -> bool:
        """Whether this handle was closed or the cluster has stopped."""
        return self._handle.closed

    def _shut_down(self, is_exit: bool = False) -> None:
        if self._save_lock.get().is_holder_suspended:  # the interrupted call closes the cluster
            return
        is_owner = self._handle.owner and os.getpid() == self._owner_pid
        dashboard, self._dashboard = self._dashboard, None
        with contextlib.ExitStack() as finishing:  # also after an interrupt, or a raised warning
            _closing.add(self)
            finishing.callback(self._report_save_errors if is_exit else self._raise_save_errors)
            finishing.callback(_closing.discard, self)
            finishing.callback(self._leave, is_owner)
            if not self._handle.forked:  # most workers of a pool only inherit it
                finishing.callback(retry_if_interrupted, self._save_last, is_owner)
            if dashboard is not None:
                finishing.callback(dashboard.close)
            self._end_caches()
            leave_held_tasks(self._handle)
            if is_owner and not self._detached and self._has_detached_tasks():
                self._detached = self._handle.hand_over()
            if self._filler is not None and is_owner:
                self._filler.close()
            if not self._handle.forked:
                stops = is_owner and not self._detached
                if not (stops or is_exit or self._is_visitor):
                    stay_for_exports(self._handle)
                self._drain_caches(stops=stops)

    def _leave(self, is_owner: bool) -> None:
        self._timer, stops = None, is_owner and not self._detached
        may_end = stops or not (self._is_visitor or attached.own() is self)
        with awaiting_residents(self._handle, stops) if may_end else contextlib.nullcontext():
            self._detach(is_owner)

    def _detach(self, is_owner: bool) -> None:
        handle, scheduler, supervisor = self._handle, self._scheduler, self._supervisor
        if scheduler is not None and not scheduler.foreign:
            scheduler.stop()
        try:
            self._release_workers(stops=is_owner and not self._detached)
        finally:
            if is_owner and not self._detached:
                handle.stop()
        if supervisor is not None and is_owner:
            supervisor.end_all(wait=not self._detached)
        if scheduler is not None and not scheduler.foreign:
            scheduler.close()
        self._scheduler = self._supervisor = None
        if is_owner and not self._detached:
            handle.unlink()
        for subscription in list(self._subscriptions):
            subscription.close()
        try:
            close_values(handle)
            with self._save_lock.get():
                self._end_if_last(scheduler is not None)
        finally:
            with self._save_lock.get():
                self._close_handle(handle)
            self._end_protection()

    def close(self) -> None:
        """Detach from the cluster. In the owner, also stop the nodes and remove the segments.

        The call first waits for this process's tasks and calls of actors, except for detached
        tasks. Ctrl-C during that wait cancels them, as does an exception in a `with` block.

        Views stay valid, and all other calls raise `ClosedError` afterwards. Closing twice is
        harmless. A task cannot close its node's own cluster, because all tasks share it. If
        detached tasks are unfinished, the owner only leaves, and the cluster stops after them.

        Raises:
            DSMError: If the final checkpoint or write-back has failed. The handle is closed.
            WorkerLostError: If a worker has ended before the subtasks of its returned tasks.
        """
        self._close(waits=True)

    def _close(self, waits: bool) -> None:
        own = attached.own()
        if own is None or self._handle is not own._handle:
            try:
                if waits:
                    self._finish_tasks()
            finally:
                self._shut_down()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object = None, error: object = None, _trace: object = None) -> None:
        self._close(waits=error is None or (isinstance(error, SystemExit) and not error.code))

    def __repr__(self) -> str:
        state = "closed" if self.closed else "open"
        return f"<Cluster {self._handle.name!r}, {state}>"

    def _repr_html_(self) -> str:
        import html  # imported on demand

        from dsm_native._base.printable import format_size

        if self.closed:
            return html.escape(repr(self))
        nodes = self.nodes
        alive = sum(node.state == "alive" for node in nodes)
        stored = format_size(sum(node.bytes for node in nodes))
        return (
            f"<b>Cluster {html.escape(self.name)}</b>: {alive} of {len(nodes)} nodes alive, "
            f"{sum(node.objects for node in nodes):,} objects, {stored}<br>"
            f"{self.dashboard()._repr_html_()}"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return attached.reattach, (self._handle.name,)


def fill_hidden(handle: Handle, *steps: Callable[[Handle], None]) -> None:
    """Fill a cluster before any process can attach to it. Remove it if that fails."""
    try:
        for step in steps:
            step(handle)
        handle.reveal()
    except BaseException:
        handle.stop()
        handle.unlink()
        close_values(handle)
        handle.close()
        raise


def attach(name: str | Cluster, *, lock_timeout: Duration = 10.0) -> Cluster:
    """Attach to a running cluster, from any process of the same user.

    Args:
        name: The cluster's name, or a `Cluster`.
        lock_timeout: Seconds that a write may wait for a stripe's lock.

    Returns:
        The cluster. On one of its nodes, this is `current()`.

    Raises:
        ClusterNotFoundError: If no cluster of that name is running.
        CorruptError: If its segments are corrupt.
        LimitError: If 1,024 processes are already attached.
    """
    name = check_name(name)
    lock_timeout = check_lock_timeout(lock_timeout)
    own = attached.own()
    if isinstance(own, Cluster) and name == own.name:
        return own
    end_if_expired(name, rules.REOPEN)
    handle = Handle.attach(name)
    record_acceptance(handle)
    revive(handle)
    cluster = Cluster._of(handle, lock_timeout)
    unlinking.watch(handle)
    cluster._protect(has_settings=False)
    watch_held_tasks(handle)
    return cluster


def current() -> Cluster:
    """Return the cluster of the node that runs the calling task.

    On a host whose program has an application of etcd open, its objects raise `UsageError`.

    Raises:
        UsageError: If this process is not a node.
    """
    return cast(Cluster, find_current())


def visit(name: str, *, writes: bool = True) -> Cluster:
    """Attach without keeping an ownerless cluster alive. Without `writes`, it stays saved."""
    name = check_name(name)
    cluster = Cluster._of(Handle.attach(name, VISITOR) if writes else attach_reader(name), 10.0)
    cluster._is_visitor = True
    return cluster


def _close_all() -> None:
    if os.getpid() in attached.closing_last:
        return
    end_with_interpreter()
    for cluster in [*_closing.copy(), *cast(list[Cluster], attached.clusters())]:
        try:
            cluster._finish_tasks(is_exit=True)  # threads and handlers may have added tasks
        except (KeyboardInterrupt, SystemExit):
            note_interrupted_exit()
        if cluster._owner_pid == os.getpid() and not cluster._handle.closed:
            cluster._end_caches()  # cache standbys must not inherit the cluster
            if not cluster._detached:
                cluster._detached = cluster._handle.hand_over()  # attached processes may keep it
        cluster._shut_down(is_exit=True)
    close_all()


def _close_with_child() -> None:
    """Close clusters when a forked child of `multiprocessing` exits, which skips `atexit`.

    The child would otherwise count as killed and break barriers. It runs only the finalizers that
    were created after it started, so one is created now and another after each fork.
    """
    util = upstream.find_imported("multiprocessing.util")
    if util is not None:
        finalize = partial(util.Finalize, None, run_all_steps, exitpriority=FINALIZER_PRIORITY)
        finalize()
        util.register_after_fork(_close_all, lambda _: finalize())


add_step("clusters", _close_all)
_close_with_child()
os.register_at_fork(after_in_child=_close_with_child)
