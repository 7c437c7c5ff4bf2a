"""The attributes that the mixins of `Cluster` share. `Cluster._set_up` assigns them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dsm_native._native.weak_set import WeakSet

if TYPE_CHECKING:
    from dsm_native._native.cluster.handle import Handle
    from dsm_native._store.cache.cache import Cache
    from dsm_native._store.health.subscription import Subscription
    from dsm_native._store.regions.region import Region
    from dsm_native._tasks.nodes.supervisor import Supervisor
    from dsm_native._tasks.scheduling.nesting import Subtasks
    from dsm_native._tasks.scheduling.scheduler import Scheduler
    from dsm_native._tasks.scheduling.submitter import Submitter
    from dsm_native.exceptions import DSMError


class ClusterState:
    """One process's state of one cluster."""

    default: Region
    _handle: Handle
    _owner_pid: int  # 0 unless this object created the cluster and owns it
    _is_visitor: bool  # a visitor starts no nodes and keeps no ownerless cluster alive
    _regions: dict[str, Region]
    _caches: dict[str, Cache]
    _closed_caches: tuple[str, ...] = ()  # closing has saved these, or reports why not
    _save_errors: tuple[DSMError, ...] = ()  # of the last saves and subtasks, until their report
    _region_ttls: dict[tuple[int, str], float]  # the `ttl` that was passed, by pid and region
    _subscriptions: WeakSet[Subscription]
    _supervisor: Supervisor | None  # only in the owner
    _scheduler: Scheduler | None
    _subtasks: Subtasks | None  # only in a node process
    _submitters: dict[tuple[int, float | None], Submitter]  # by retries and task timeout
