"""Lists a cluster's objects and accounts for its memory. This is the result of `Cluster.stats`.

`dsm stat`, `dsm top`, the metrics and the dashboard only format that result. Collecting it waits
for no other process, so it is no snapshot. docs/operations.md describes its keys.
"""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from typing import Any

from dsm_native._base.background import list_failures
from dsm_native._base.lifetime import stale_segments
from dsm_native._base.validation import OWN_REGIONS, SAVED_REGIONS
from dsm_native._cluster.maintenance import Maintenance
from dsm_native._cluster.residents import has_residents
from dsm_native._native.cluster.census import list_records, measure_objects
from dsm_native._native.cluster.check import counters
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import measure_store_file, sizes
from dsm_native._store.cache.contents import (
    BOUNDS,
    ENTRIES,
    FAILURES,
    cache_names,
    cache_sizes,
    lookup,
)
from dsm_native._store.cache.reads import read_totals
from dsm_native._store.checkpoints.schedule import describe_schedule
from dsm_native._store.health.stats import shared_by_name
from dsm_native._store.regions.replicated import ReplicatedRegion
from dsm_native._store.sync import channels, queues
from dsm_native._tasks.nodes.lifetimes import LINGER_MAX_S
from dsm_native.exceptions import DSMError

_REPLICA = re.compile(OWN_REGIONS + r"replica\.(\d+)\.\d+")  # with the number of its region
_STORE_FILE = "store file"  # its key among the names of segments
# The uses of hidden regions, by the starts of their names. The first match applies.
_HIDDEN_USES = {
    "channels": ("channels",),
    "queues": ("queues",),
    "tasks": ("payloads", "definitions"),
    "actors_and_detached_tasks": ("actor", "call part", "constructors", "detached", "launches"),
    "manager": ("managed",),
    "metrics": ("counted",),
    "etcd": ("near.",),
    "internal": ("",),
}


def take_inventory(cluster: Maintenance) -> dict[str, Any]:
    """See `Cluster.stats`."""
    handle, regions = cluster._handle, cluster._all_regions()
    participants, files = handle.participants(), stale_segments.measure_files(handle.name)
    if store_bytes := measure_store_file(handle):
        files[_STORE_FILE] = store_bytes
    linger_s, records = sizes(handle)["linger"] / 1000, list_records(handle)
    stats = {
        "name": handle.name,
        "detached": stale_segments.detached(handle.name),
        "linger_s": linger_s if linger_s <= LINGER_MAX_S else None,
        "checkpoints": describe_schedule(handle),
        "stripes": handle.stripes,
        "replication_factor": handle.replicas,
        "nodes": cluster._node_stats(),
        "shm_bytes": sum(files.values()),
        "regions": {region.name: cluster._count(region) for region in regions},
        "caches": cache_sizes(handle),
        "cache_usage": _describe_caches(handle),
        "replicated": {
            region.name: region._stats()
            for region in regions
            if isinstance(region, ReplicatedRegion)
        },
        "links": list(cluster.links),
        "arrays": dict(cluster._array_stats()),
        "participants": participants,
        **shared_by_name(cluster.default, participants),
        "channels": {name: _describe_channel(*state) for _, _, name, state in records if state},
        "primitives": dict(Counter(kind for _, kind, _, _ in records)),
        **_describe_residents(handle),
        "queued_detached_tasks": _list_queued_tasks(handle),
        "recovery": counters(handle),
    }
    return stats | _account_for_memory(handle, stats, records, files)


def _describe_channel(messages: int, sent: int, history: int, ttl_ms: int) -> dict[str, Any]:
    return {"messages": messages, "sent": sent, "history": history, "ttl_s": ttl_ms / 1000 or None}


def _describe_caches(handle: Handle) -> dict[str, dict[str, Any]]:
    usage = {}
    for name in cache_names(handle):
        with contextlib.suppress(DSMError):  # a lost node must not hide the other statistics
            hits, misses = read_totals(handle, name)
            counts_entries, limit = lookup(handle, BOUNDS, name, (False, None))
            usage[name] = {
                "hits": hits,
                "misses": misses,
                "maxsize": limit if counts_entries else None,
                "max_bytes": None if counts_entries else limit,
            }
    return usage


def _describe_residents(handle: Handle) -> dict[str, Any]:
    failures = {"background_failures": list_failures(handle)}
    if not has_residents(handle):
        tasks = {"queued": 0, "running": [], "results": 0}
        return {"actors": [], "detached_tasks": tasks, **failures}
    from dsm_native._tasks.residents.upkeep import describe

    return describe(handle) | failures


def _list_queued_tasks(handle: Handle) -> list[dict[str, str]]:
    if not has_residents(handle):
        return []
    from dsm_native._tasks.residents.upkeep import list_queued

    return list_queued(handle)


def _account_for_memory(
    handle: Handle, stats: dict[str, Any], records: list[Any], files: dict[str, int]
) -> dict[str, Any]:
    """Return "bytes", by kind and name, and "memory", which divides "shm_bytes" by use."""
    by_region, by_record, blocks = measure_objects(handle, channels.REGION, queues.REGION)
    named = {
        kind: dict.fromkeys(stats[kind], 0) for kind in ("regions", "caches", "channels", "queues")
    }
    memory = dict.fromkeys([*named, "arrays", *_HIDDEN_USES], 0)
    names = handle.region_names()
    for region, size in by_region.items():
        if replica := _REPLICA.fullmatch(region):
            region = names[int(replica[1])]
        use, name = _find_use(region, stats["caches"])
        memory[use] += size
        if name in named.get(use, ()):
            named[use][name] += size
    for index, kind, name, _ in records:
        if name in named.get(f"{kind}s", ()):
            named[f"{kind}s"][name] = by_record.get(index, 0)
    named["arrays"] = {
        name: array["bytes"] * array["replication_factor"]
        for name, array in stats["arrays"].items()
    }
    memory["queues"] += blocks
    memory["arrays"] = sum(files[one] for one in files if re.fullmatch(stale_segments.ARRAY, one))
    control = files.get(stale_segments.control_of(handle.name), 0)
    memory["control"] = control if _STORE_FILE in files else max(0, control - blocks)
    rest = max(0, stats["shm_bytes"] - sum(memory.values()))
    for use, key in (("views", "limbo_bytes"), ("free", "free_bytes")):
        memory[use] = min(rest, sum(node[key] for node in stats["nodes"].values()))
        rest -= memory[use]
    return {"bytes": named, "memory": memory | {"overhead": rest}}


def _find_use(region: str, caches: dict[str, int]) -> tuple[str, str]:
    """Return a region's key in "memory", and the name by which users know it, or ""."""
    if not region.startswith(OWN_REGIONS):
        return "regions", region
    if region.startswith((ENTRIES, FAILURES)):
        name = region.partition(":")[2]
        return "caches" if name in caches else "regions", name
    hidden = region.removeprefix(SAVED_REGIONS).removeprefix(OWN_REGIONS)
    return next(use for use, starts in _HIDDEN_USES.items() if hidden.startswith(starts)), ""
