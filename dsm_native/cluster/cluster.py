"""A cluster: node processes, their segments, and the regions in them.

The owner (who calls `Cluster(...)`) creates the segments and starts the nodes; they end when it
closes. Others join by `attach(name)` or by unpickling a handle. All of them read and write the
segments directly; the node processes serve as workers, watch for deaths and fill in checksums.

The class is the package's public face; most of its methods come by kind, from files of their own.
"""

from __future__ import annotations

import atexit
import os
import sys
import weakref
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Self

from dsm_native import attached
from dsm_native._base import stale_segments
from dsm_native._base.aliases import RETIRED_COUNTERS, with_former
from dsm_native._base.validation import (
    NODES_MAX,
    SCRUB_BYTES_PER_S,
    STRIPES,
    THREADS_MAX,
    check_count,
    check_flag,
    check_lock_timeout,
    check_name,
    check_saving,
    check_size,
    check_stripes,
    cluster_name_of,
    processors,
    scrub_pace,
)
from dsm_native._native.handle import VISITOR, Handle, close_all, end_with_interpreter
from dsm_native._native.members import sizes as made_with
from dsm_native._native.nodes import VIRTUAL_NODES, VIRTUAL_NODES_MAX, node_table, set_pace
from dsm_native.cluster.elastic import PACE_MAX, Elastic
from dsm_native.cluster.maintenance import Maintenance
from dsm_native.cluster.named import NamedObjects
from dsm_native.cluster.tasks import Tasks
from dsm_native.exceptions import ClosedError, UsageError
from dsm_native.health.log import EventLog
from dsm_native.nodes import import_guard
from dsm_native.nodes.lifetimes import LINGER_MAX_S, RECOVER_FROM, THREADS_PER_NODE, revive
from dsm_native.regions.region import Region

if TYPE_CHECKING:
    from dsm_native.cache.cache import Cache
    from dsm_native.checkpoints.loss_filler import LossFiller
    from dsm_native.checkpoints.timer import CheckpointTimer
    from dsm_native.dashboard.server import Dashboard
    from dsm_native.health.detection import Detection
    from dsm_native.health.subscription import Subscription
    from dsm_native.nodes.supervisor import Supervisor
    from dsm_native.tasks.executor import ClusterExecutor
    from dsm_native.tasks.scheduler import Scheduler

DEFAULT_REGION = "default"
LAST = -1000  # priority among the finalizers of `multiprocessing`


def _recovery_source(recover_from: Any, checkpoint_path: Any, recovery: str) -> str | None:
    if recover_from is None:
        return None
    from dsm_native.checkpoints.loss_filler import check_recover_from

    return check_recover_from(recover_from, checkpoint_path, recovery)


class Cluster(NamedObjects, Elastic, Tasks, Maintenance):
    """Starts `nodes` node processes and keeps replicated objects in shared memory.

    nodes: 1 to 63, default: the number of processors. replication_factor: copies of each object on
    distinct nodes, 1 to 5 and at most `nodes`, default 2 (1 with one node). name: others attach by
    it; default: a random one. stripes: partitions of the key space, a power of two up to 65,536;
    more of them mean less contention and more memory. segment_bytes: address space reserved per
    node (memory is taken as needed), default: as much as /dev/shm can hold. lock_timeout: seconds
    that a change may wait for a stripe. detach: the cluster outlives this process and is ended by
    `dsm stop NAME`. recovery: what follows the death of a node: "takeover" (a new process takes its
    segment, repaired), "rebuild" (its segment counts as lost), "none" (it is reported). detection:
    when a silent node counts as hung and is killed: "default" (after 3 s), "fast" (0.4 s),
    "relaxed" (20 s) or a `Detection`. faults: `cluster.faults` may do harm on purpose.
    scrub_bytes_per_s: what each node looks at for damage in a second (16 MiB), 0: never.
    rebalance_bytes_per_s: what may be copied in a second when nodes come or go; 0: 100 MiB.
    checkpoint_interval, checkpoint_path: a checkpoint to that directory every so many seconds, and
    at close(), by a thread of this process; what fails is warned of. threads_per_node: of BLAS,
    OpenMP, NumExpr and Numba in each node; default: what their environment variables say, else
    processors divided by nodes. recover_from: a checkpoint (a path, or "checkpoint" for the
    checkpoint_path) from which lost objects are refilled as soon as the loss is found; see the
    method `recover_from`. By default they stay lost.
    virtual_nodes: points on the hash ring per unit of a node's weight, from 1 to 4,096.

    Raises ClusterExistsError, StoreFullError, UsageError, NodeLostError. Use it as a context
    manager: leaving the block ends the nodes and removes everything from /dev/shm.
    """

    _scheduler: Scheduler | None
    _supervisor: Supervisor | None
    _timer: CheckpointTimer | None
    _filler: LossFiller | None = None

    def __init__(
        self,
        nodes: int | None = None,
        replication_factor: int | None = None,
        name: str | None = None,
        *,
        stripes: int = STRIPES,
        virtual_nodes: int = VIRTUAL_NODES,
        segment_bytes: int | str = 0,
        lock_timeout: float = 10.0,
        detach: bool = False,
        recovery: str = "takeover",
        detection: str | Detection = "default",
        faults: bool = False,
        scrub_bytes_per_s: int | str = SCRUB_BYTES_PER_S,
        rebalance_bytes_per_s: int | str = 0,
        checkpoint_interval: float | None = None,
        checkpoint_path: str | os.PathLike[str] | None = None,
        recover_from: str | os.PathLike[str] | None = None,
        threads_per_node: int | None = None,
        _seed: int = 0,
        _fill: Callable[[Handle], None] | None = None,
        _private: bool = False,
    ) -> None:
        from dsm_native.checkpoints.timer import CheckpointTimer
        from dsm_native.health.detection import check_detection, check_recovery, packed

        name = cluster_name_of(name)
        made = import_guard.existing(name, attached.own(), attached.reattach)
        if made is not None:
            self.__dict__ = made.__dict__  # one cluster, however often its module is imported
            attached.keep(made)
            return
        if nodes is None:
            nodes = min(processors(), NODES_MAX)
        nodes = check_count("nodes", nodes, 1, NODES_MAX)
        if replication_factor is None:
            replication_factor = min(2, nodes)
        replication_factor = check_count("replication_factor", replication_factor, 1, min(5, nodes))
        stripes = check_stripes(stripes)
        virtual_nodes = check_count("virtual_nodes", virtual_nodes, 1, VIRTUAL_NODES_MAX)
        segment_bytes = check_size("segment_bytes", segment_bytes, 0, 1 << 40)
        rebalance_bytes_per_s = check_size(
            "rebalance_bytes_per_s", rebalance_bytes_per_s, 0, PACE_MAX
        )
        lock_timeout = check_lock_timeout(lock_timeout)
        if threads_per_node is not None:
            threads_per_node = check_count("threads_per_node", threads_per_node, 1, THREADS_MAX)
        if detach and name is None:
            raise UsageError("a detached cluster needs a name, by which `dsm stop` can end it")
        recovery = check_recovery(recovery)
        watching = packed(*(check_detection(detection), recovery, check_flag("faults", faults)))
        sizes = (nodes, replication_factor, stripes, segment_bytes)
        pace = scrub_pace(scrub_bytes_per_s)
        saving = check_saving(checkpoint_interval, checkpoint_path)
        source = _recovery_source(recover_from, checkpoint_path, recovery)
        name = check_name(import_guard.new_name(_private) if name is None else name)
        stale_segments.clean_expired()
        handle = Handle.create(name, *sizes, watching, _seed, pace, None, virtual_nodes)
        if _fill is not None:
            handle.lock_timeout = lock_timeout
            fill_concealed(handle, _fill)
        self._set_up(handle, lock_timeout)
        set_pace(handle, rebalance_bytes_per_s)
        self._detached = detach
        try:
            handle.start_service()
            self._start_filler(source)
            self._start_nodes(nodes, recovery != "none", threads_per_node)
            if detach:
                handle.detach()
            if saving is not None:
                self._timer = CheckpointTimer(self, *saving)
            self._keep_log()
        except BaseException:
            self._shut_down()
            raise

    def _start_filler(self, source: str | None) -> None:
        if source is not None:
            from dsm_native.checkpoints.loss_filler import LossFiller

            self._handle.kept[RECOVER_FROM] = source
            self._filler = LossFiller(self._handle, source)

    def _keep_log(self) -> None:
        self._log = EventLog(self._handle)
        self._subscriptions.add(self._log.subscription)

    def _start_nodes(self, count: int, replaces: bool, threads: int | None) -> None:
        from dsm_native.nodes.supervisor import Supervisor as Begun
        from dsm_native.tasks.scheduler import Scheduler as Made

        self._handle.kept[THREADS_PER_NODE] = threads
        self._supervisor = Begun(self._handle, count, replaces)
        self._scheduler = Made(self._handle, self._supervisor)
        self._supervisor.start_all()
        self._scheduler.start()
        import dsm_native.tasks.executor  # noqa: F401 - while the nodes start

        self._scheduler.wait_until(self._supervisor.started, None)

    def _set_up(self, handle: Handle, lock_timeout: float) -> None:
        self._timer = None
        handle.lock_timeout = lock_timeout
        self._handle = handle
        self._owner_pid = os.getpid() if handle.owner else 0
        self._detached = False
        self._visits = False
        self._scheduler = None
        self._supervisor = None
        self._subtasks = None
        self._pools: dict[Any, ClusterExecutor] = {}
        self._regions: dict[str, Region] = {}
        self._caches: dict[str, Cache] = {}
        self._dashboard: Dashboard | None = None
        self._subscriptions: weakref.WeakSet[Subscription] = weakref.WeakSet()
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
        """How many nodes there are, those that are being removed not counted."""
        return sum(state == "up" for state, _, _ in node_table(self._handle).values())

    def stats(self) -> dict[str, Any]:
        """Sizes and counts, as plain data: per node, per region, attached processes; the lengths of
        queues, and who has which lock (`dsm_native.health.figures`). Blocks for nobody."""
        from dsm_native._native.check import counters
        from dsm_native.cache.contents import cache_sizes
        from dsm_native.health.figures import shared_by_name
        from dsm_native.regions.replicated import ReplicatedRegion

        handle, regions = self._handle, self._all_regions()
        participants = handle.participants()
        linger_s = made_with(handle)["linger"] / 1000
        return {
            "name": handle.name,
            "detached": stale_segments.detached(handle.name),
            "linger_s": linger_s if linger_s <= LINGER_MAX_S else None,
            "stripes": handle.stripes,
            "replication_factor": handle.replicas,
            "nodes": self._usages(),
            "shm_bytes": stale_segments.taken_bytes(handle.name),
            "regions": {region.name: self._count(region) for region in regions},
            "caches": cache_sizes(handle),
            "replicated": {
                region.name: region._stats()
                for region in regions
                if isinstance(region, ReplicatedRegion)
            },
            "links": list(self.links),
            "arrays": dict(self._array_stats()),
            "participants": participants,
            **shared_by_name(self.default, participants),
            "recovery": with_former(counters(handle)) | RETIRED_COUNTERS,
        }

    def dashboard(self, port: int | None = None) -> Dashboard:
        """A live page about the cluster, served by this process on 127.0.0.1 for who has its link.

        A task stream, memory, locks, queues, copies, deaths; reads only. port: default: any free
        one. Called again, it returns the page that there is. UsageError if the port is taken.
        """
        from dsm_native.dashboard.server import Dashboard as Made

        if self._handle.closed:
            raise ClosedError(f"cluster {self.name!r} is closed")
        shown = self._dashboard
        if shown is None or shown.pid != os.getpid() or port not in (None, 0, shown.port):
            if shown is not None:
                shown.close()
            shown = self._dashboard = Made(self, port or 0)
        return shown

    @property
    def closed(self) -> bool:
        """Whether this handle was closed or the cluster has stopped."""
        return self._handle.closed

    def _shut_down(self) -> None:
        mine = self._handle.owner and os.getpid() == self._owner_pid
        timer, self._timer = self._timer, None
        shown, self._dashboard = self._dashboard, None
        try:
            if shown is not None:
                shown.close()
            self._end_caches()
            if self._filler is not None and mine:
                self._filler.close()
            if timer is not None and mine:
                timer.close()
        finally:  # an interrupt, or a warning that is an error, keeps no cluster open
            self._leave(mine)

    def _leave(self, mine: bool) -> None:
        handle, scheduler, supervisor = self._handle, self._scheduler, self._supervisor
        if scheduler is not None and not scheduler.foreign:
            scheduler.stop()
        if mine and not self._detached:
            handle.stop()
        if supervisor is not None and mine:
            supervisor.end_all(wait=not self._detached)
        if scheduler is not None and not scheduler.foreign:
            scheduler.close()
        self._scheduler = self._supervisor = None
        if mine and not self._detached:
            handle.unlink()
        for subscription in list(self._subscriptions):
            subscription.close()
        handle.close()

    def close(self) -> None:
        """Leaves the cluster; the owner's close also ends its nodes and removes the segments.

        Views stay valid, everything else raises ClosedError afterwards. Idempotent. On a node, its
        own cluster stays open, since tasks share it.
        """
        own = attached.own()
        if own is None or self._handle is not own._handle:
            self._shut_down()

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        state = "closed" if self.closed else "open"
        return f"<Cluster {self._handle.name!r}, {state}>"

    def _repr_html_(self) -> str:
        import html  # here, since few need it

        from dsm_native.health.figures import size

        if self.closed:
            return html.escape(repr(self))
        nodes = self.nodes
        alive = sum(node.state == "alive" for node in nodes)
        held = size(sum(node.bytes for node in nodes))
        return (
            f"<b>Cluster {html.escape(self.name)}</b>: {alive} of {len(nodes)} nodes alive, "
            f"{sum(node.objects for node in nodes):,} objects, {held}<br>"
            f"{self.dashboard()._repr_html_()}"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return attached.reattach, (self._handle.name,)


def fill_concealed(handle: Handle, fill: Callable[[Handle], None]) -> None:
    """Fills a cluster to which nobody can attach yet; if that fails, nothing of it is left."""
    try:
        fill(handle)
        handle.reveal()
    except BaseException:
        handle.stop()
        handle.unlink()
        handle.close()
        raise


def attach(name: str | Cluster, *, lock_timeout: float = 10.0) -> Cluster:
    """Joins the running cluster of that name, from any process of the same user.

    On a node of that cluster: `current()`.
    Raises ClusterNotFoundError, CorruptError, and LimitError beyond 192 of them at once.
    """
    name = check_name(name)
    lock_timeout = check_lock_timeout(lock_timeout)
    own = attached.own()
    if own is not None and name == own.name:
        return own
    handle = Handle.attach(name)
    revive(handle)
    return Cluster._of(handle, lock_timeout)


def visit(name: str) -> Cluster:
    """The same for who only looks: an ownerless cluster does not live on for him."""
    cluster = Cluster._of(Handle.attach(check_name(name), VISITOR), 10.0)
    cluster._visits = True
    return cluster


def _close_all() -> None:
    end_with_interpreter()
    for cluster in attached.clusters():
        if cluster._owner_pid == os.getpid() and not cluster._handle.closed:
            cluster._end_caches()  # their standbys are no heirs
            cluster._detached = cluster._handle.bequeath()  # nobody has closed it: others may stay
        cluster._shut_down()
    close_all()


def _close_with_child() -> None:
    """Children of `multiprocessing` that were forked end without `atexit`.

    They would pass for killed ones, which break barriers. They call their finalizers instead, those
    that were made since they began: by now, or by what is registered here.
    """
    util = sys.modules.get("multiprocessing.util")
    if util is not None:
        finalize = partial(util.Finalize, None, _close_all, exitpriority=LAST)
        finalize()
        util.register_after_fork(_close_all, lambda _: finalize())


atexit.register(_close_all)
_close_with_child()
os.register_at_fork(after_in_child=_close_with_child)
