"""The registry of the clusters that this process has open. Unpickled handles find theirs here.

Regions, arrays and locks are below `Cluster` and must not import it. They use this registry and the
`ClusterLike` protocol instead. New attachments are created through `_native/hooks.py`.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Protocol

from dsm_native._native.hooks import resolve
from dsm_native._native.values.script_names import published
from dsm_native._native.weak_set import WeakSet
from dsm_native._stored import stably_named
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native._native.cluster.handle import Handle


class ClusterLike(Protocol):
    """The part of `Cluster` that lower layers use."""

    _handle: Handle
    _owner_pid: int
    _subtasks: Any

    @property
    def name(self) -> str: ...
    @property
    def closed(self) -> bool: ...
    def close(self) -> None: ...
    def _get_scheduler(self) -> Any: ...
    def region(self, name: str) -> Any: ...
    def cache(self, name: str) -> Any: ...
    def checkpoint(self, path_or_file: Any) -> Any: ...
    def stats(self) -> dict[str, Any]: ...
    def failures(self) -> list[Any]: ...


_all: WeakSet[ClusterLike] = WeakSet()
opened = 0  # counts the additions, so that cached lookups can detect a change
_kept_alive: dict[str, ClusterLike] = {}
_own: ClusterLike | None = None
_caller_cluster: str | None = (
    None  # on a node: the default cluster of the process that submitted the task
)
_applications: WeakSet[Any] = WeakSet()
closing_last: set[int] = set()  # the pid of an exiting worker, which closes its clusters itself
PRIVATE = ".private"  # the name suffix of clusters that managers and pools create


def add(cluster: ClusterLike) -> None:
    """Register a cluster that has just been opened."""
    global opened
    _all.add(cluster)
    opened += 1
    published.clear()


def clusters() -> list[ClusterLike]:
    """Return the open clusters, one per name, even if this process has attached several times."""
    found: dict[str, ClusterLike] = {}
    pid = os.getpid()  # a forked child has inherited its parent's
    for cluster in list(_all):
        if not cluster.closed and (cluster._owner_pid == pid or cluster.name not in found):
            found[cluster.name] = cluster
    return list(found.values())


def find(name: str) -> ClusterLike | None:
    """Return the open cluster of that name, or None."""
    return next((cluster for cluster in clusters() if cluster.name == name), None)


def own() -> ClusterLike | None:
    """Return the cluster of which this process is a node, or None."""
    return _own


def require_own() -> ClusterLike:
    """Return the cluster of the node that runs the calling task.

    Raises:
        UsageError: If this process is not a node.
    """
    if _own is None:
        raise UsageError(
            "current() works only in a task on a node; in other processes, pass the cluster as "
            "an argument or call attach(name)"
        )
    return _own


def set_current(cluster: ClusterLike) -> None:
    """Record that this process is a node of the cluster."""
    global _own
    _own = cluster


def set_caller(name: str | None) -> None:
    """On a node, record the default cluster of the process that submits the tasks."""
    global _caller_cluster
    _caller_cluster = name


def add_application(application: Any) -> None:
    """Register an etcd application. Its host cluster is opened on demand."""
    global opened
    _applications.add(application)
    opened += 1
    published.clear()


def list_applications() -> list[Any]:
    """Return the open etcd applications."""
    return [each for each in _applications if not each.closed]


def default_candidates() -> list[str]:
    """Return the names of the candidates for the default cluster.

    The order of preference is: clusters that this process created, its node's cluster, clusters
    that it has attached to, and the host clusters of its etcd applications. The private clusters of
    managers and pools are excluded, because they are short-lived. A pool's worker uses its caller's
    default, and its own cluster only if there is no other.
    """
    known = [cluster for cluster in clusters() if not cluster.name.endswith(PRIVATE)]
    started = [cluster.name for cluster in known if cluster._owner_pid == os.getpid()]
    own = [] if _own is None else [_own.name]
    if started or (own and not own[0].endswith(PRIVATE)):
        return started or own
    hosts = {each.host_name for each in list_applications()}
    others = [cluster.name for cluster in known if cluster.name not in hosts]
    if _caller_cluster in others:  # a forked worker has all clusters of its caller open
        return [_caller_cluster]
    return others or sorted(hosts) or ([_caller_cluster] if _caller_cluster else own)


def only(name: str | None, user: str) -> ClusterLike:
    """Return the named cluster or the single default one, or raise UsageError that names `user`."""
    names = default_candidates() if name is None else [name]
    found = _open_here(names[0]) if len(names) == 1 else None
    if found is not None:
        return found
    candidates = ", ".join(map(repr, default_candidates())) or "none"
    raise UsageError(
        f"{user} needs exactly one open cluster, but found {candidates}; call dsm.open(...) "
        "first, or select one with cluster="
    )


def _open_here(name: str) -> ClusterLike | None:
    found = find(name)
    for each in _applications if found is None else ():
        if each.host_name == name and not each.closed:
            found = each.host
    return keep(reattach(name)) if found is None and name == _caller_cluster else found


def keep(cluster: ClusterLike) -> ClusterLike:
    """Keep a cluster open until the process exits. Unpickled objects hold only its handle."""
    _kept_alive[cluster.name] = cluster
    return cluster


@stably_named
def reattach(name: str) -> ClusterLike:
    """Unpickle a cluster: return this process's attachment to it, or attach now."""
    known = find(name)
    if known is not None:
        return known
    attachment: ClusterLike = resolve("attach")(name)
    return attachment


@stably_named
def reattach_object(cluster: str, kind: str, *arguments: Any) -> Any:
    """Unpickle a synchronization primitive by calling the cluster's method `kind`.

    A pickle may be older than a changed limit, so kinds with one have a method that leaves it.
    """
    method = f"_open_{kind}" if kind in ("semaphore", "queue", "channel") else kind
    return getattr(keep(reattach(cluster)), method)(*arguments)


def reattach_scheduler(cluster: str) -> Any:
    """Return this process's task scheduler for the cluster, attaching to it if necessary."""
    return keep(reattach(cluster))._get_scheduler()


@stably_named
def reattach_region(cluster: str, region: str) -> Any:
    """Unpickle a region."""
    return reattach_object(cluster, "region", region)


@stably_named
def reattach_array(cluster: str, array: str) -> Any:
    """Unpickle an array."""
    return reattach_object(cluster, "array", array)
