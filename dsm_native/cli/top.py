"""`dsm top NAME`: what a cluster is doing, looked at from outside, once or again and again."""

from __future__ import annotations

import argparse
import sys
import time
from typing import Any

from dsm_native._base.validation import check_seconds
from dsm_native.cli.output import tell
from dsm_native.cluster import Cluster
from dsm_native.exceptions import UsageError
from dsm_native.health.figures import lag_text, pids_text, state_text

INTERVAL_S_MAX = 86_400.0
LINES_MAX = 20  # about queues and locks
CLEAR = "\x1b[H\x1b[J"
COLUMNS = "node  pid      state      incarnation   tasks/s  busy  running  queued        done  pins"


class Top:
    """Keeps the last counts, so that rates can be told."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._before = cluster.stats()["nodes"]
        self._since = time.monotonic()

    def lines(self, stats: dict[str, Any]) -> list[str]:
        """The table; rates are those since the last call."""
        now = time.monotonic()
        elapsed = max(now - self._since, 1e-9)
        pins = {entry["node"]: entry["pins"] for entry in stats["participants"]}
        others = sum(entry["node"] is None for entry in stats["participants"]) - 1  # but this one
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
        return [*lines, *region_lines(stats), *lock_lines(stats)]


def lock_lines(stats: dict[str, Any]) -> list[str]:
    """Queues with their lengths, who has which lock, and who waits; tiles of arrays in use."""
    lines = []
    for name, queue in stats["queues"].items():
        room = "" if not queue["maxsize"] else f" of at most {queue['maxsize']:,}"
        lines.append(f"queue {name!r}: {queue['length']} items{room}{_awaited(queue)}")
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
    return lines if len(lines) <= LINES_MAX else [*lines[:LINES_MAX], "… and more: --json has all"]


def _awaited(entry: dict[str, Any]) -> str:
    return f", waited for by {pids_text(entry['waiting'])}" if entry["waiting"] else ""


def region_lines(stats: dict[str, Any]) -> list[str]:
    """The regions, how far their copies are behind, and the links that are not clean."""
    lines = []
    for name, objects in stats["regions"].items():
        lines.append(f"region {name!r}: {objects:,} objects")
        if name in stats["replicated"]:
            entry = stats["replicated"][name]
            copies = [f"node {lag.node} {lag_text(lag)}" for lag in entry["lag"]]
            lines[-1] += f", {entry['consistency']}; {', '.join(copies)}"
    lines += [f"cache {name!r}: {count:,} entries" for name, count in stats["caches"].items()]
    return lines + [f"link {one} → {other}: {link}" for one, other, link in stats["links"]]


def run(cluster: Cluster, arguments: argparse.Namespace) -> None:
    """Prints the table, over and over unless `once`; ends with Ctrl-C or the cluster."""
    once, interval_s = arguments.once, arguments.interval
    if check_seconds("interval", interval_s) > INTERVAL_S_MAX:
        raise UsageError(f"interval must be at most {INTERVAL_S_MAX:g} s, not {interval_s:g}")
    top = Top(cluster)
    while True:
        time.sleep(min(interval_s, 0.2) if once else interval_s)
        stats = cluster.stats()
        text = "\n".join(top.lines(stats))
        tell(arguments, stats, [text if once or not sys.stdout.isatty() else CLEAR + text])
        if once:
            return
