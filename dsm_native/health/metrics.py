"""The figures of a cluster in Prometheus' text format (version 0.0.4)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Sample = tuple[str, Mapping[str, Any], float]  # suffix of the name, labels, value

OF_NODES = {  # name: (type, what it is, figure of Cluster.stats()["nodes"])
    "tasks": ("counter", "Tasks finished.", "tasks_done"),
    "busy_seconds": ("counter", "Time spent in tasks.", "tasks_busy_s"),
    "tasks_running": ("gauge", "Tasks that have begun.", "tasks_running"),
    "tasks_queued": ("gauge", "Tasks that wait at the node.", "tasks_queued"),
    "objects": ("gauge", "Objects in the node's segment, copies included.", "objects"),
    "used_bytes": ("gauge", "Memory of its objects.", "used_bytes"),
    "free_bytes": ("gauge", "Memory that it has taken and can reuse.", "free_bytes"),
    "heartbeat_age_seconds": ("gauge", "Since the node was last heard of.", "heartbeat_age_s"),
}


def _escaped(text: object, quoted: bool = False) -> str:
    escaped = str(text).replace("\\", "\\\\").replace("\n", "\\n")
    return escaped.replace('"', '\\"') if quoted else escaped


def family(name: str, kind: str, text: str, samples: Iterable[Sample]) -> str:
    """One metric with all its samples; the name of a counter gets its `_total`."""
    name += "_total" if kind == "counter" else ""
    lines = [f"# HELP {name} {_escaped(text)}", f"# TYPE {name} {kind}"]
    for suffix, labels, value in samples:
        inner = ",".join(f'{label}="{_escaped(given, True)}"' for label, given in labels.items())
        lines.append(
            f"{name}{suffix}{{{inner}}} {value!r}" if inner else f"{name}{suffix} {value!r}"
        )
    return "\n".join(lines) + "\n"


def exposition(stats: dict[str, Any]) -> str:
    """What `Cluster.stats` tells, as text."""
    nodes = stats["nodes"]
    found: list[tuple[str, str, str, list[Sample]]] = [
        (f"node_{name}", kind, text, [("", {"node": node}, of[key]) for node, of in nodes.items()])
        for name, (kind, text, key) in OF_NODES.items()
    ]
    found += [
        ("node_up", "gauge", "Whether the node's process is alive.",
         [("", {"node": node}, int(of["state"] == "alive")) for node, of in nodes.items()]),
        ("node_replacements", "counter", "Processes of the node that another one has followed.",
         [("", {"node": node}, max(of["incarnation"] - 1, 0)) for node, of in nodes.items()]),
        ("region_objects", "gauge", "Objects in the region.",
         [("", {"region": name}, count) for name, count in stats["regions"].items()]),
        ("cache_entries", "gauge", "Entries of the cache.",
         [("", {"cache": name}, count) for name, count in stats["caches"].items()]),
        ("shm_bytes", "gauge", "What the cluster takes of /dev/shm, arrays and queues included.",
         [("", {}, stats["shm_bytes"])]),
        ("copy_lag_records", "gauge", "Changes that a copy of a replicated region lacks.",
         _lags(stats, "records")),
        ("copy_lag_seconds", "gauge", "Since the first of these was written.",
         _lags(stats, "seconds")),
        ("anti_entropy_rounds", "counter", "Rounds of anti-entropy, and repairs after a partition.",
         _repairs(stats, "rounds")),
        ("anti_entropy_keys_compared", "counter", "Keys compared because digests differed.",
         _repairs(stats, "keys_compared")),
        ("anti_entropy_keys_repaired", "counter", "Keys that anti-entropy changed in a replica.",
         _repairs(stats, "keys_repaired")),
        ("anti_entropy_bytes_copied", "counter", "Bytes of the repaired keys and values.",
         _repairs(stats, "bytes_copied")),
        ("queue_items", "gauge", "Items that wait in the queue.",
         [("", {"queue": name}, of["length"]) for name, of in stats["queues"].items()
          if of["length"] is not None]),
        ("lock_waiters", "gauge", "Threads that wait for what is held or awaited by name.",
         [("", {"kind": of["kind"], "name": of["name"], "region": of["region"] or ""},
           len(of["waiting"])) for of in stats["locks"]]),
        ("pins", "gauge", "Objects that open views keep.",
         [("", {}, sum(entry["pins"] for entry in stats["participants"]))]),
        ("processes", "gauge", "Processes that are attached.",
         [("", {}, len(stats["participants"]))]),
    ]  # fmt: skip
    found += [
        (name, "counter", f"{name.replace('_', ' ').capitalize()}.", [("", {}, count)])
        for name, count in stats["recovery"].items()
    ]
    return "".join(
        family(f"dsm_{name}", kind, text, samples) for name, kind, text, samples in found if samples
    )


def _repairs(stats: dict[str, Any], field: str) -> list[Sample]:
    return [
        ("", {"region": name}, entry["anti_entropy"][field])
        for name, entry in stats["replicated"].items()
    ]


def _lags(stats: dict[str, Any], field: str) -> list[Sample]:
    return [
        ("", {"region": name, "node": lag.node}, getattr(lag, field))
        for name, entry in stats["replicated"].items()
        for lag in entry["lag"]
    ]
