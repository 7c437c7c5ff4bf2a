"""Collects and formats statistics for `Cluster.stats`, the `dsm` command and the dashboard.

They are read from shared memory without taking any lock that other processes need.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import asdict, is_dataclass
from typing import Any

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.primitives.sync import named_objects
from dsm_native._store.regions.key_lock import held_locks
from dsm_native._store.regions.region import Region
from dsm_native._store.regions.replicated import Lag

KEY_LOCKS_MAX = 100


def shared_by_name(region: Region, participants: list[Any]) -> dict[str, Any]:
    """Describe the queues and locks, as {"queues": {name: …}, "locks": […]}.

    "locks" lists the locks and key locks that are held or awaited, and other primitives that are
    awaited. For a key lock, "name" is the key's repr and "region" is its region. "holder" is a pid,
    and "state" is the kernel's state code for it, such as "T" for stopped. "waiting" has one pid
    for each waiting thread.
    """
    waiting: dict[int, list[int]] = {}
    for entry in participants:
        for index in entry["awaits"] if entry["alive"] else ():
            waiting.setdefault(index, []).append(entry["pid"])
    queues: dict[str, Any] = {}
    locks: list[dict[str, Any]] = []
    for index, (kind, name, state) in named_objects(region._handle).items():
        if name.startswith(OWN_REGIONS):
            continue
        waiters = waiting.get(index, [])
        if kind == "queue":
            length, unfinished, maxsize, acknowledges = state or (None, None, None, None)
            queues[name] = {
                "length": length,
                "unfinished": unfinished,
                "maxsize": maxsize,
                "acknowledge": acknowledges,
                "waiting": waiters,
            }
        elif state or waiters:
            locks.append(_lock(kind, name, None, state, waiters))
    for region_name, key, holder, index in held_locks(region._handle, KEY_LOCKS_MAX):
        locks.append(_lock("key", repr(key), region_name, holder, waiting.get(index, [])))
    return {"queues": queues, "locks": locks}


def _lock(
    kind: str, name: str, region: str | None, holder: tuple[int, str] | None, waiters: list[int]
) -> dict[str, Any]:
    pid, state = holder or (None, None)
    return {
        "kind": kind,
        "name": name,
        "region": region,
        "holder": pid,
        "state": state,
        "waiting": waiters,
    }


def plain(value: Any) -> Any:
    """Convert a value for JSON. Records become objects, and keys become strings."""
    if is_dataclass(value) and not isinstance(value, type):
        value = asdict(value)
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        value = value._asdict()
    if type(value).__module__ == "numpy" and hasattr(value, "tolist"):
        value = value.tolist()  # its repr omits elements
    if type(value).__module__.startswith("pandas") and hasattr(value, "to_dict"):
        value = value.to_dict()  # its repr omits elements too
    if isinstance(value, float) and not math.isfinite(value):
        return repr(value)  # JSON has no such number
    if isinstance(value, dict):
        return {str(key): plain(entry) for key, entry in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [plain(entry) for entry in value]
    return value if value is None or isinstance(value, bool | int | float | str) else repr(value)


# ---- as text -------------------------------------------------------------------------------------


def lifetime_text(stats: dict[str, Any]) -> str:
    """Describe when the cluster stops."""
    if stats["linger_s"] is not None:
        when = f"{stats['linger_s']:g} s after" if stats["linger_s"] else "when"
        return f"ends {when} the last process has left"
    return "detached: it stays until it is stopped" if stats["detached"] else "ends with its owner"


def saving_text(saving: dict[str, Any]) -> str:
    """Describe the entry "checkpoints" of the statistics."""
    age = saving["age_s"]
    last = f"last good checkpoint {age:,.0f} s ago" if saving["saved_at"] else "no checkpoint yet"
    return f"saved to {saving['directory']} every {saving['interval_s']:g} s, {last}"


def state_text(node: dict[str, Any]) -> str:
    """Describe a node's state. In an opened cluster, nodes start with the first task."""
    return "unstarted" if node["state"] == "joining" and not node["pid"] else str(node["state"])


def used_bytes(stats: dict[str, Any]) -> int:
    """Return the memory of all objects and arrays, including replicas."""
    arrays = (each["bytes"] * each["replication_factor"] for each in stats["arrays"].values())
    return int(sum(node["used_bytes"] for node in stats["nodes"].values()) + sum(arrays))


def rank_channels(stats: dict[str, Any]) -> list[tuple[str, dict[str, Any], int]]:
    """Return the name, entry and bytes of each channel, largest first."""
    sizes = stats["bytes"]["channels"]
    rows = [(name, entry, sizes[name]) for name, entry in stats["channels"].items()]
    return sorted(rows, key=lambda row: (-row[2], row[0]))


def rank_objects(stats: dict[str, Any]) -> list[tuple[str, str, int]]:
    """Return the kind, name and bytes of each object that takes memory, largest first."""
    rows = [
        (kind.removesuffix("s"), name, count)
        for kind, sizes in stats["bytes"].items()
        for name, count in sizes.items()
        if count
    ]
    return sorted(rows, key=lambda row: -row[2])


def rank_uses(stats: dict[str, Any]) -> list[tuple[str, int]]:
    """Return the title and bytes of each use of memory, largest first."""
    rows = [(use.replace("_", " "), count) for use, count in stats["memory"].items() if count]
    return sorted(rows, key=lambda row: -row[1])


def ttl_text(channel: dict[str, Any]) -> str:
    """Describe a channel's ttl."""
    return "none" if channel["ttl_s"] is None else f"{channel['ttl_s']:g} s"


def repairs_text(totals: dict[str, Any]) -> str:
    """Summarize the anti-entropy counters of a replicated region."""
    return f"{totals['rounds']:,} rounds, {totals['keys_repaired']:,} keys repaired"


def lag_text(lag: Lag) -> str:
    """Describe how far a replica is behind."""
    if lag.lost:
        return "is being rebuilt"
    return f"behind by {lag.records:,} ({lag.seconds:,.3f} s)" if lag.records else "up to date"


def pids_text(waiting: list[int], names: dict[int, str] | None = None) -> str:
    """List each waiting process once, with its number of threads if there are several."""
    counts = Counter((names or {}).get(pid, f"pid {pid}") for pid in waiting)
    return ", ".join(name + f" ({n} threads)" * (n > 1) for name, n in counts.items()) or "–"
