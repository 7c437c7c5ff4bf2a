"""Formats a cluster's statistics in the Prometheus text format, version 0.0.4."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from dsm_native._base.printable import escape_metric
from dsm_native._store.health.stats import rank_channels

CHANNELS_MAX = 20  # with series of their own; a service may have a channel per job or connection
LOCKS_MAX, LOCK_NAME_MAX = 20, 100  # the name of a key lock is the user's key
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Sample = tuple[str, Mapping[str, Any], float]  # suffix of the name, labels, value
Family = tuple[str, str, str, list[Sample]]  # name, type, help text, samples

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


def family(name: str, kind: str, text: str, samples: Iterable[Sample]) -> str:
    """Format one metric with its samples. A counter's name gets the suffix `_total`."""
    name += "_total" if kind == "counter" else ""
    lines = [f"# HELP {name} {escape_metric(text)}", f"# TYPE {name} {kind}"]
    for suffix, labels, value in samples:
        inner = ",".join(
            f'{label}="{escape_metric(str(one), True)}"' for label, one in labels.items()
        )
        lines.append(
            f"{name}{suffix}{{{inner}}} {value!r}" if inner else f"{name}{suffix} {value!r}"
        )
    return "\n".join(lines) + "\n"


def exposition(stats: dict[str, Any]) -> str:
    """Format the result of `Cluster.stats`."""
    nodes = stats["nodes"]
    found: list[Family] = [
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
         _count_waiters(stats["locks"])),
        ("pins", "gauge", "Objects pinned by open views.",
         [("", {}, sum(entry["pins"] for entry in stats["participants"]))]),
        ("processes", "gauge", "Processes that are attached.",
         [("", {}, sum(entry["alive"] for entry in stats["participants"]))]),
    ]  # fmt: skip
    found += [
        (name, "counter", f"{name.replace('_', ' ').capitalize()}.", [("", {}, count)])
        for name, count in stats["recovery"].items()
    ]
    found += _describe_objects(stats) + _describe_residents(stats) + _describe_saving(stats)
    return "".join(
        family(f"dsm_{name}", kind, text, samples) for name, kind, text, samples in found if samples
    )


def _count_waiters(locks: list[dict[str, Any]]) -> list[Sample]:
    """Return a series for each of the most contended locks, and one for all others."""
    counts: Counter[tuple[str, str, str]] = Counter()
    for lock in locks:
        if lock["kind"] == "key" and not lock["waiting"]:
            continue  # or each scrape would add series for the keys that happen to be locked
        name = str(lock["name"])[:LOCK_NAME_MAX]
        counts[lock["kind"], name, lock["region"] or ""] += len(lock["waiting"])
    series = counts.most_common()
    if others := series[LOCKS_MAX:]:
        series[LOCKS_MAX:] = [(("other", "", ""), sum(count for _, count in others))]
    return [
        ("", {"kind": kind, "name": name, "region": region}, count)
        for (kind, name, region), count in series
    ]


def _labeled(label: str, values: Mapping[str, float]) -> list[Sample]:
    return [("", {label: name}, value) for name, value in values.items()]


def _describe_objects(stats: dict[str, Any]) -> list[Family]:
    largest, caches = rank_channels(stats)[:CHANNELS_MAX], stats["cache_usage"]
    sizes = stats["bytes"] | {"channels": {name: count for name, _, count in largest}}
    return [
        ("memory_bytes", "gauge", "Memory in /dev/shm by use.", _labeled("use", stats["memory"])),
        *((f"{kind}_bytes", "gauge", f"Memory of the {kind}, with replicas.",
           _labeled(kind, sizes[f"{kind}s"]))
          for kind in ("region", "cache", "array", "queue", "channel")),
        ("channel_messages", "gauge", "Messages that the channel retains.",
         _labeled("channel", {name: entry["messages"] for name, entry, _ in largest})),
        ("primitives", "gauge", "Channels, queues, locks and other named primitives.",
         _labeled("kind", stats["primitives"])),
        *((f"cache_{key}", "counter", f"Cache {key} of all processes.",
           _labeled("cache", {name: usage[key] for name, usage in caches.items()}))
          for key in ("hits", "misses")),
    ]  # fmt: skip


def _describe_residents(stats: dict[str, Any]) -> list[Family]:
    tasks, states = stats["detached_tasks"], Counter(starting=0, ready=0, failed=0)
    states.update(actor["state"] for actor in stats["actors"])
    named = [actor for actor in stats["actors"] if actor["name"] is not None]
    return [
        ("actors", "gauge", "Actors by state.", _labeled("state", states)),
        ("actor_calls_queued", "gauge", "Calls that wait for the actor.",
         _labeled("actor", {actor["name"]: actor["queued"] for actor in named})),
        ("actor_restarts", "counter", "Times that the actor's process was replaced.",
         _labeled("actor", {actor["name"]: actor["restarts"] for actor in named})),
        ("detached_tasks", "gauge", "Detached tasks by state.",
         _labeled("state", {"queued": tasks["queued"], "running": len(tasks["running"]),
                            "finished": tasks["results"]})),
        ("background_failures", "gauge", "Background steps that keep failing.",
         [("", {}, len(stats["background_failures"]))]),
    ]  # fmt: skip


def _describe_saving(stats: dict[str, Any]) -> list[Family]:
    saving = stats["checkpoints"]
    ages = {saving["directory"]: saving["age_s"]} if saving else {}
    text = "Age of the last good periodic checkpoint, or of the cluster if it has none."
    return [("checkpoint_age_seconds", "gauge", text, _labeled("directory", ages))]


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
