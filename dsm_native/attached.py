"""The clusters that this process has open, and where pickled handles find theirs.

Regions, arrays and locks know a handle and not the class `Cluster`, which stands above them: they
ask here. New attachments are created through a hook (`_native/hooks.py`).
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._native.hooks import resolve
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native.cluster.cluster import Cluster

open_again: Callable[..., Any] | None = None  # dsm_native.open, set there
_all: weakref.WeakSet[Cluster] = weakref.WeakSet()
opened = 0  # how often one was added to them
_kept_alive: dict[str, Cluster] = {}
_own: Cluster | None = None
_callers: str | None = None  # on a node
_applications: weakref.WeakSet[Any] = weakref.WeakSet()
PRIVATE = ".private"  # ends the names of the clusters that managers and pools make for themselves


def add(cluster: Cluster) -> None:
    """For a cluster that has just been opened."""
    global opened
    _all.add(cluster)
    opened += 1


def clusters() -> list[Cluster]:
    """Those that are open here, one of each name: a process may be attached to it several times."""
    found: dict[str, Cluster] = {}
    mine = os.getpid()  # a forked child has inherited its parent's
    for cluster in list(_all):
        if not cluster.closed and (cluster._owner_pid == mine or cluster.name not in found):
            found[cluster.name] = cluster
    return list(found.values())


def find(name: str) -> Cluster | None:
    """The one of that name that is open here."""
    return next((cluster for cluster in clusters() if cluster.name == name), None)


def own() -> Cluster | None:
    """The cluster of which this process is a node."""
    return _own


def current() -> Cluster:
    """In a function that runs on a node: the node's cluster. UsageError elsewhere."""
    if _own is None:
        raise UsageError(
            "current() is for functions that run on a node of a cluster; other processes get the "
            "cluster as an argument, or by attach(name)"
        )
    return _own


def set_current(cluster: Cluster) -> None:
    """For the node's main program."""
    global _own
    _own = cluster


def set_caller(name: str | None) -> None:
    """For a node: the cluster that is meant where its tasks come from."""
    global _callers
    _callers = name


def add_application(application: Any) -> None:
    """For one in etcd that has just been opened: its host's cluster is opened when it is needed."""
    global opened
    _applications.add(application)
    opened += 1


def meant() -> list[str]:
    """Names of the clusters that may be meant where none is named.

    Those that this process has started, else its node's, else those to which it is attached, else
    those of its applications' hosts. Never those of managers and pools, which end with them: a
    pool's worker means what its caller does, and its own cluster only if there is no other.
    """
    known = [cluster for cluster in clusters() if not cluster.name.endswith(PRIVATE)]
    started = [cluster.name for cluster in known if cluster._owner_pid == os.getpid()]
    own = [] if _own is None else [_own.name]
    if started or (own and not own[0].endswith(PRIVATE)):
        return started or own
    hosts = {each.host_name for each in _applications if not each.closed}
    others = [cluster.name for cluster in known if cluster.name not in hosts]
    return others or sorted(hosts) or ([_callers] if _callers else own)


def only(name: str | None, who: str) -> Cluster:
    """The open cluster that is meant, by its name if one is given. UsageError if that is unclear,
    which says who needs it."""
    names = meant() if name is None else [name]
    found = _open_here(names[0]) if len(names) == 1 else None
    if found is not None:
        return found
    there = ", ".join(map(repr, meant())) or "none"
    raise UsageError(
        f"{who} needs one open cluster, and there is {there}: call dsm.open(...) before it is "
        "used, or say which by cluster="
    )


def _open_here(name: str) -> Cluster | None:
    found = find(name)
    for each in _applications if found is None else ():
        if each.host_name == name and not each.closed:
            found = each.host
    return keep(reattach(name)) if found is None and name == _callers else found


def keep(cluster: Cluster) -> Cluster:
    """From now on it lives as long as the process: what refers to it has its handle only."""
    _kept_alive[cluster.name] = cluster
    return cluster


def reattach(name: str) -> Cluster:
    """Where a pickled cluster arrives: this process's attachment to it, or a new one."""
    known = find(name)
    if known is not None:
        return known
    attachment: Cluster = resolve("attach")(name)
    return attachment


def reattach_object(cluster: str, kind: str, *arguments: Any) -> Any:
    """Where a pickled lock, queue or the like arrives: what that method of the cluster returns."""
    return getattr(keep(reattach(cluster)), kind)(*arguments)


def reattach_scheduler(cluster: str) -> Any:
    """Return this process's task scheduler for the cluster, attaching to it if necessary."""
    return keep(reattach(cluster))._backend()


def reattach_region(cluster: str, region: str) -> Any:
    """Where a pickled region arrives."""
    return reattach_object(cluster, "region", region)


def reattach_array(cluster: str, array: str) -> Any:
    """Where a pickled array arrives."""
    return reattach_object(cluster, "array", array)
