"""Formats a cluster's statistics in the Prometheus text format, version 0.0.4."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Sample = tuple[str, Mapping[str, Any], float]  # suffix of the name, labels, value

NODE_METRICS = {  # name: (type, help text, key in Cluster.stats()["nodes"])
    "tasks": ("counter", "Tasks finished.", "tasks_done"),
    "busy_seconds": ("counter", "Time spent in tasks.", "tasks_busy_s"),
    "tasks_running": ("gauge", "Tasks that are running.", "tasks_running"),
    "tasks_queued": ("gauge", "Tasks queued at the node.", "tasks_queued"),
    "objects": ("gauge", "Objects in the node's segment, with replicas.", "objects"),
    "used_bytes": ("gauge", "Memory used by the node's objects.", "used_bytes"),
    "free_bytes": ("gauge", "Allocated memory that the node can reuse.", "free_bytes"),
    "heartbeat_age_seconds": ("gauge", "Time since the last heartbeat.", "heartbeat_age_s"),
}


def _escaped(text: object, quoted: bool = False) -> str:
    escaped = str(text).replace("\\", "\\\\").replace("\n", "\\n")
    return escaped.replace('"', '\\"') if quoted else escaped


def family(name: str, kind: str, text: str, samples: Iterable[Sample]) -> str:
    """Format one metric with its samples. A counter's name gets the suffix `_total`."""
    name += "_total" if kind == "counter" else ""
    lines = [f"# HELP {name} {_escaped(text)}", f"# TYPE {name} {kind}"]
    for suffix, labels, value in samples:
        inner = ",".join(
            f'{label}="{_escaped(text_value, True)}"' for label, text_value in labels.items()
        )
        lines.append(
            f"{name}{suffix}{{{inner}}} {value!r}" if inner else f"{name}{suffix} {value!r}"
        )
    return "\n".join(lines) + "\n"


def exposition(stats: dict[str, Any]) -> str:
    """Format the result of `Cluster.stats`."""
    nodes = stats["nodes"]
    found: list[tuple[str, str, str, list[Sample]]] = [
        (
            f"node_{name}",
            kind,
            text,
            [("", {"node": node}, item[key]) for node, item in nodes.items()],
        )
        for name, (kind, text, key) in NODE_METRICS.items()
    ]
    found += [
        ("node_up", "gauge", "Whether the node's process is alive.",
         [("", {"node": node}, int(item["state"] == "alive")) for node, item in nodes.items()]),
        ("node_replacements", "counter", "Times that the node's process was replaced.",
         [("", {"node": node}, max(item["incarnation"] - 1, 0)) for node, item in nodes.items()]),
        ("region_objects", "gauge", "Objects in the region.",
         [("", {"region": name}, count) for name, count in stats["regions"].items()]),
        ("cache_entries", "gauge", "Entries of the cache.",
         [("", {"cache": name}, count) for name, count in stats["caches"].items()]),
        ("shm_bytes", "gauge", "Memory used in /dev/shm, including arrays and queues.",
         [("", {}, stats["shm_bytes"])]),
        ("copy_lag_records", "gauge", "Changes that a replica has not applied yet.",
         _lags(stats, "records")),
        ("copy_lag_seconds", "gauge", "Age of the oldest change that a replica has not applied.",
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
         [("", {"queue": name}, item["length"]) for name, item in stats["queues"].items()
          if item["length"] is not None]),
        ("lock_waiters", "gauge", "Threads waiting for a lock or another primitive.",
         [("", {"kind": item["kind"], "name": item["name"], "region": item["region"] or ""},
           len(item["waiting"])) for item in stats["locks"]]),
        ("pins", "gauge", "Objects pinned by open views.",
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
