"""The members of `Cluster` that an etcd application lacks, and what to use instead."""

from __future__ import annotations

from dsm_native.exceptions import UsageError

# These would give each host a separate object, so the advice must hold across hosts.
ACROSS_HOSTS = {
    "actor": "an actor of Dask or Ray",
    "array": "HostsExecutor.broadcast(array) for input, and task results or a region for output",
    "atomic": "counter(name), or region.apply()",
    "barrier": "region.add(key), and then region.wait(key, newer_than=version) in a loop that "
    "starts with version 0 and ends when all parties are counted",
    "cache": "a region with put(ttl=...)",
    "channel": "one queue(name) for each reader",
    "checkpoint": "`etcdctl snapshot save`",
    "clock": "the versions that region.put() returns",
    "condition": "region.get_versioned(key), and region.wait(key, newer_than=version)",
    "event": "region.put(key, True) to set it, and region.wait(key, newer_than=0) to wait",
    "forget_dead_holders": "lock(name) alone, because etcd frees the locks of dead holders",
    "recover_from": "`etcdctl snapshot restore`",
    "regions": "region(name), which needs no creation; `etcdctl get --prefix` lists the keys",
    "restart_actor": "an actor of Dask or Ray",
    "semaphore": "lock(name), or queue(name, acknowledge=True) that one process fills with an item "
    "for each permit; take() acquires a permit, and nack() releases it",
    "stop_actor": "an actor of Dask or Ray",
    "task": "queue(name, acknowledge=True) for the jobs, and a region for their results",
}
# These inspect or manage the processes and the memory of one host.
OF_ONE_HOST = frozenset({
    "accept_loss", "add_node", "arrays", "check", "dashboard", "detection", "events", "failures",
    "faults", "links", "lost", "node_count", "node_id", "nodes", "rebalance", "rebalancing",
    "recovery", "remove_node", "restart_nodes", "ring", "segments", "set_weight", "stats",
    "subscribe",
})  # fmt: skip


class LocalOnlyError(UsageError, AttributeError):
    """An etcd application lacks this member of `Cluster`, so `hasattr` returns False."""


def explain_missing(name: str) -> AttributeError:
    """Return the error for an attribute that an application does not have."""
    start = f"cannot use {name} on an etcd application: it works within one host"
    if name in ACROSS_HOSTS:
        return LocalOnlyError(
            f"{start}. Across hosts, use {ACROSS_HOSTS[name]}. .host.{name} is no replacement, "
            f"because it covers only this host, and other hosts do not see its objects"
        )
    if name in OF_ONE_HOST:
        return LocalOnlyError(
            f"{start}; use .host.{name} for this host's nodes and shared memory. It covers "
            f"neither other hosts nor the data in etcd"
        )
    return AttributeError(f"'Application' object has no attribute {name!r}")
