"""`dsm ls`, `stat`, `check`, `verify` and `clean`: list and verify clusters and checkpoints."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator
from typing import Any

from dsm_native._base.lifetime import other_releases, stale_segments
from dsm_native._base.lifetime.stale_segments import MP_STORE_FILE
from dsm_native._base.printable import format_size
from dsm_native._cluster import expiry
from dsm_native._cluster.cluster import visit
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import parse_path
from dsm_native._store.health.failures import Failure
from dsm_native._store.health.stats import lifetime_text, saving_text, state_text
from dsm_native._tools.cli.output import emit
from dsm_native._tools.cli.top import inventory_lines
from dsm_native.exceptions import DSMError, LayoutError

FAILURES_SHOWN = 8


def ls(arguments: argparse.Namespace) -> int:
    """List the running clusters and the remains of dead ones."""
    found: list[dict[str, Any]] = []
    lines = []
    for name in stale_segments.running():
        entry: dict[str, Any] = {"name": name}
        try:
            with visit(name, writes=False) as cluster:
                nodes = cluster.nodes
            entry["nodes"] = len(nodes)
            entry["alive"] = sum(node.state == "alive" for node in nodes)
            entry["bytes"] = stale_segments.taken_bytes(name)
            entry["detached"] = stale_segments.detached(name)
            state = f"nodes {entry['alive']}/{entry['nodes']} alive"
            state += " (a task starts them)" * all(node.pid is None for node in nodes)
            detached = "  detached" * entry["detached"]
            lines.append(f"{name}  {state}  {format_size(entry['bytes'])}{detached}")
        except LayoutError as error:
            entry |= {"error": str(error), "layout": stale_segments.other_layout(name)}
            entry["alive"] = len(other_releases.node_processes(name))
            entry["bytes"] = stale_segments.taken_bytes(name)
            entry["detached"] = stale_segments.detached(name)
            lines.append(
                f"{name}  nodes {entry['alive']} alive  {format_size(entry['bytes'])}  "
                f"another release (segment layout {entry['layout']}); "
                f"`dsm stat {name}` shows the upgrade steps"
            )
        except DSMError as error:
            entry["error"] = str(error)
            lines.append(f"{name}  {error}")
        found.append(entry)
    left = stale_segments.left()
    for name in left:
        layout = stale_segments.other_layout(name)
        detached = (
            f"another release (segment layout {layout}); `dsm stat {name}` shows the upgrade steps"
            if layout
            else "kept for the next `open`"
        )
        lines.append(
            f"{name}  no process attached  {format_size(stale_segments.taken_bytes(name))}  "
            f"{detached}; `dsm stop {name}` removes it"
        )
    dead = [
        segment
        for segment in stale_segments.ownerless()
        if not stale_segments.belongs(segment, left)
    ]
    if dead:
        lines.append(f"{len(dead)} segments are unused; `dsm clean` removes them")
    emit(arguments, {"clusters": found, "left": left, "dead_segments": dead}, lines)
    return 0


def stat(arguments: argparse.Namespace) -> int:
    """Print a cluster's statistics and recent failures."""
    with visit(arguments.name, writes=False) as cluster:
        stats, failures = cluster.stats(), cluster.failures()
    emit(arguments, {**stats, "failures": failures}, _stat_lines(stats, failures))
    return 0


def _stat_lines(stats: dict[str, Any], failures: list[Failure]) -> Iterator[str]:
    place = "memory" if stats["name"].endswith(MP_STORE_FILE) else "/dev/shm"
    yield (
        f"cluster {stats['name']}: {stats['stripes']} stripes, replication factor "
        f"{stats['replication_factor']}, {format_size(stats['shm_bytes'])} of {place}, "
        f"{lifetime_text(stats)}"
    )
    if saving := stats["checkpoints"]:
        yield f"  {saving_text(saving)}"
    for node, info in stats["nodes"].items():
        heartbeat = f"{info['heartbeat_age_s'] * 1000:.0f} ms ago" if info["pid"] else "-"
        yield (
            f"  node {node}: {state_text(info)}, pid {info['pid'] or '-'}, "
            f"heartbeat {heartbeat}, {info['objects']:,} objects, "
            f"{format_size(info['used_bytes'])} in use, "
            f"{format_size(info['free_bytes'])} to reuse, "
            f"{format_size(info['limbo_bytes'])} held by views"
        )
    for line in inventory_lines(stats):
        yield f"  {line}"
    for failure in failures[-FAILURES_SHOWN:]:
        yield f"  {_failure_line(failure)}"
    for entry in stats["participants"]:
        if entry["alive"] and entry["kind"] != "node" and entry["pid"] != os.getpid():
            yield f"  {entry['kind']}: pid {entry['pid']}, {entry['pins']} pins"


def _failure_line(failure: Failure) -> str:
    when = time.strftime("%H:%M:%S", time.localtime(failure.when))
    return f"failure at {when}: {failure}"


def check(arguments: argparse.Namespace) -> int:
    """Verify a running cluster. Return 1 if a problem was found."""
    with visit(arguments.name, writes=arguments.repair) as cluster:
        report = cluster.check(repair=arguments.repair)
    problems = [f"problem: {text}" for text in report.messages]
    repairs = [f"repaired: {text}" for text in report.repairs]
    summary = (
        f"{report.stripes:,} stripes, {report.objects:,} objects, "
        f"{format_size(report.value_bytes)}: {report.problems} problems, {report.repaired} repaired"
    )
    emit(arguments, report, [*problems, *repairs, summary])
    return 0 if report.clean else 1


def verify(arguments: argparse.Namespace) -> int:
    """Verify a checkpoint. Return 1 if it is corrupt."""
    from dsm_native._cluster.restore import verify as verified

    if not os.path.exists(parse_path("the path", arguments.path)):
        raise DSMError(f"{arguments.path}: there is no such file or directory")
    report = verified(arguments.path)
    summary = (
        f"{report.files} files, {report.frames:,} frames, {format_size(report.bytes)}: "
        f"{len(report.problems)} problems"
    )
    lines = [text if text in report.newer else f"damaged: {text}" for text in report.problems]
    emit(arguments, report, [*lines, summary])
    return 0 if report.ok else 1


def clean(arguments: argparse.Namespace) -> int:
    """Remove the leftovers of killed processes, but no cluster that was asked to stay."""
    if arguments.dry_run:
        staying, files = expiry.list_staying(), stale_segments.list_unused_files()
        unused = [file for file in files if not stale_segments.belongs(file, staying)]
        lines = [f"would remove {segment}" for segment in unused]
        lines.append(f"{len(unused)} segments would be removed")
        emit(arguments, {"removed": [], "would_remove": unused}, lines)
        return 0
    removed = expiry.clean()
    lines = [*(f"removed {segment}" for segment in removed), f"{len(removed)} segments removed"]
    emit(arguments, {"removed": removed}, lines)
    return 0
