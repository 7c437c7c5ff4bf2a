"""`dsm top`: shows a cluster's activity, once or at an interval."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from dsm_native._base.printable import escape_line, format_size
from dsm_native._base.validation import check_seconds
from dsm_native._cluster.cluster import Cluster
from dsm_native._native import steady_time as time
from dsm_native._store.health.stats import (
    lag_text,
    pids_text,
    rank_channels,
    rank_objects,
    rank_uses,
    repairs_text,
    state_text,
    ttl_text,
)
from dsm_native._tools.cli.output import emit
from dsm_native.exceptions import UsageError

INTERVAL_S_MAX = 86_400.0
LINES_MAX = 20  # the most lines about queues and locks
RANKS_MAX = 10  # the most lines about channels, queued tasks or the largest objects
CLEAR = "\x1b[H\x1b[J"
COLUMNS = "node  pid      state      incarnation   tasks/s  busy  running  queued        done  pins"


class Top:
    """Formats the table of nodes. It retains the previous counts to compute rates."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._before = cluster.stats()["nodes"]
        self._since = time.monotonic()

    def lines(self, stats: dict[str, Any]) -> list[str]:
        """Return the table. Rates cover the time since the previous call."""
        now = time.monotonic()
        elapsed = max(now - self._since, 1e-9)
        pins = {entry["node"]: entry["pins"] for entry in stats["participants"]}
        # Excluding this process.
        others = (
            sum(entry["alive"] and entry["node"] is None for entry in stats["participants"]) - 1
        )
        lines = [f"cluster {stats['name']}, {others} other processes"]
        lines.append(COLUMNS + "    memory   objects")
        for node, info in stats["nodes"].items():
            old = self._before.get(node, info)
            rate = (info["tasks_done"] - old["tasks_done"]) / elapsed
            share = min((info["tasks_busy_s"] - old["tasks_busy_s"]) / elapsed, 1.0)
            lines.append(
                f"{node:4}  {info['pid'] or '-':<7}  {state_text(info):9}  "
                f"{info['incarnation']:11}  {rate:8,.0f}  {share:4.0%}  {info['tasks_running']:7}  "
                f"{info['tasks_queued']:6}  {info['tasks_done']:10,}  {pins.get(node, 0):4}  "
                f"{info['used_bytes'] / 2**20:4.0f} MiB  {info['objects']:8,}"
            )
        self._before, self._since = stats["nodes"], now
        return [*lines, *inventory_lines(stats)]


def inventory_lines(stats: dict[str, Any]) -> list[str]:
    """Describe all objects and the use of memory, for `dsm stat` and `dsm top`."""
    lines = region_lines(stats)
    for name, array in stats["arrays"].items():
        lines.append(
            f"array {name!r}: {array['shape']} {array['dtype']}, {format_size(array['bytes'])}"
        )
    lines += resident_lines(stats) + lock_lines(stats)
    for name, channel, count in rank_channels(stats)[:RANKS_MAX]:
        lines.append(
            f"channel {name!r}: {channel['messages']:,} messages of at most "
            f"{channel['history']:,}, {format_size(count)}, ttl {ttl_text(channel)}"
        )
    if (more := len(stats["channels"]) - RANKS_MAX) > 0:
        lines.append(f"… and {more:,} more channels; use --json to see all")
    if counts := sorted(stats["primitives"].items()):
        lines.append("primitives: " + ", ".join(f"{kind}s {count:,}" for kind, count in counts))
    for failure in stats["background_failures"]:
        lines.append(f"pid {failure['pid']} cannot {failure['step']}: {failure['error']}")
    lines.append(
        "memory: " + ", ".join(f"{use} {format_size(count)}" for use, count in rank_uses(stats))
    )
    largest = rank_objects(stats)[:RANKS_MAX]
    return lines + [f"{format_size(count):>12}  {name!r} ({kind})" for kind, name, count in largest]


def resident_lines(stats: dict[str, Any]) -> list[str]:
    """Describe actors and detached tasks."""
    lines = [
        f"actor {'(unnamed)' if actor['name'] is None else repr(actor['name'])}: {actor['class']}, "
        f"{actor['state']}, pid {actor['pid'] or '-'}, {actor['queued']:,} calls queued, "
        f"{actor['restarts']:,} restarts"
        for actor in stats["actors"]
    ]
    tasks = stats["detached_tasks"]
    if any(tasks.values()):
        lines.append(
            f"detached tasks: {tasks['queued']:,} queued, {len(tasks['running']):,} running, "
            f"{tasks['results']:,} results stored"
        )
    lines += [
        f"  {task['id']}: {task['function']}(), pid {task['pid']}" for task in tasks["running"]
    ]
    oldest = stats["queued_detached_tasks"][:RANKS_MAX]
    return lines + [f"  {task['id']}: {task['function']}(), queued" for task in oldest]


def lock_lines(stats: dict[str, Any]) -> list[str]:
    """Describe queues, locks, their holders and waiters, and the open blocks of arrays."""
    lines = []
    for name, queue in stats["queues"].items():
        capacity = "" if not queue["maxsize"] else f" of at most {queue['maxsize']:,}"
        lines.append(f"queue {name!r}: {queue['length']} items{capacity}{_awaited(queue)}")
    for lock in stats["locks"]:
        where = "" if lock["region"] is None else f" of region {lock['region']!r}"
        name = lock["name"] if lock["kind"] == "key" else repr(lock["name"])
        kind = "lock of key" if lock["kind"] == "key" else lock["kind"]
        held = "" if lock["holder"] is None else f", held by pid {lock['holder']}"
        held += f" (state {lock['state']})" if held else ""
        lines.append(f"{kind} {name}{where}{held}{_awaited(lock)}")
    for name, array in stats["arrays"].items():
        if array["writers"] or array["readers"]:
            open_blocks = f"{array['writers']} writing, {array['readers']} reading"
            lines.append(f"array {name!r}: open blocks: {open_blocks}")
    return (
        lines
        if len(lines) <= LINES_MAX
        else [*lines[:LINES_MAX], "… and more; use --json to see all"]
    )


def _awaited(entry: dict[str, Any]) -> str:
    return f", waited for by {pids_text(entry['waiting'])}" if entry["waiting"] else ""


def region_lines(stats: dict[str, Any]) -> list[str]:
    """Describe regions, the lag of their replicas, caches and impaired links."""
    lines = []
    for name, objects in stats["regions"].items():
        lines.append(f"region {name!r}: {objects:,} objects")
        if name in stats["replicated"]:
            entry = stats["replicated"][name]
            copies = [f"node {lag.node} {lag_text(lag)}" for lag in entry["lag"]]
            lines[-1] += f", {entry['consistency']}; {', '.join(copies)}"
            lines.append(f"  anti-entropy: {repairs_text(entry['anti_entropy'])}")
    lines += [f"cache {name!r}: {count:,} entries" for name, count in stats["caches"].items()]
    return lines + [f"link {one} → {other}: {link}" for one, other, link in stats["links"]]


def run(cluster: Cluster, arguments: argparse.Namespace) -> None:
    """Print the table once, or repeatedly until Ctrl-C or until the cluster stops."""
    once, interval_s = arguments.once, arguments.interval
    if check_seconds("interval", interval_s) > INTERVAL_S_MAX:
        raise UsageError(f"interval must be at most {INTERVAL_S_MAX:g} s, not {interval_s:g}")
    top = Top(cluster)
    while True:
        time.sleep(min(interval_s, 0.2) if once else interval_s)
        stats = cluster.stats()
        text = "\n".join(map(escape_line, top.lines(stats)))
        emit(
            arguments, stats, [text if once or not sys.stdout.isatty() else CLEAR + text], raw=True
        )
        if once:
            return
