"""Lists the work that remains after a failure, for `Faults.wait_for_recovery`.

Each step of a recovery is visible in shared memory before the previous one ends. The checks run in
the order of those steps, so a recovery that advances meanwhile is not missed.
"""

from __future__ import annotations

import signal
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterator
from typing import Any

from dsm_native._native.cluster.check import (
    count_deferred_repairs,
    find_lost_segments,
    lost_stripes,
    scrubbed,
)
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import report_death, suspected, watching
from dsm_native._native.cluster.nodes import balance_state, node_table, worker_table
from dsm_native._store.health.detection import unpacked
from dsm_native._store.health.failures import recorded
from dsm_native._tasks.nodes.lifetimes import RECOVERY_SOURCE, ensure_nodes

_HALTING = 1 << signal.SIGKILL - 1 | 1 << signal.SIGSTOP - 1


def list_pending(handle: Handle) -> list[str]:
    """Describe each unfinished step of recovery. Start the nodes if no other process would."""
    if replaces := unpacked(watching(handle))[1] != "none":
        ensure_nodes(handle)
    pending = [*_describe_processes(handle, replaces)]
    if not any(entry["alive"] for entry in handle.participants(clients=False)):
        return pending  # no process is left to repair or move data
    if replaces:
        pending += [
            f"the segment of node {node} is being replaced" for node in find_lost_segments(handle)
        ]
    if count := count_deferred_repairs(handle):
        pending.append(f"{count} stripes await a repair")
    if not (state := balance_state(handle))["done"]:
        blocked = f" ({state['blocked_why']})" if state["blocked"] else ""
        pending.append(f"the rebalance has {state['stripes_left']} stripes left{blocked}")
    if RECOVERY_SOURCE.peek(handle) and lost_stripes(handle) and not _has_given_up_refill(handle):
        pending.append("lost objects are being refilled from a checkpoint")
    return pending


def _describe_processes(handle: Handle, replaces: bool) -> Iterator[str]:
    table, stores = worker_table(handle), node_table(handle)
    members = handle.participants()
    entries = {entry["node"]: entry for entry in members}
    for node, (state, _, _) in table.items():
        entry = entries.get(node)
        if state != "up":
            yield f"node {node} is being removed"
        elif entry is None or not entry["alive"]:
            if replaces or entry and not report_death(handle, node, entry["incarnation"]):
                yield f"node {node} has no process"
        elif problem := _find_problem(handle, entry):
            yield f"node {node} (pid {entry['pid']}) {problem}"
        elif node in stores and scrubbed(handle, node)["takeover_stripes_left"]:
            yield f"node {node} is verifying the segment that it took over"
    is_watched = any(entry["alive"] and entry["kind"] != "client" for entry in members)
    for entry in members:
        if is_watched and entry["kind"] == "client" and not entry["alive"]:
            yield f"the locks of the dead client {entry['pid']} are not repaired"


def _find_problem(handle: Handle, entry: Any) -> str:
    """Return why a live node does not serve, or an empty string."""
    if entry["process_state"] in ("T", "t"):
        return "is paused"
    if _is_halting(entry["pid"]):
        return "is being killed or paused"
    if not entry["ready"]:
        return "is starting"
    return "sends no heartbeats" if suspected(handle, entry["node"], entry["incarnation"]) else ""


def _is_halting(pid: int) -> bool:
    """Return whether a process has a pending SIGKILL or SIGSTOP, as it does after `os.kill`."""
    try:
        with open(f"/proc/{pid}/status", "rb") as lines:
            masks = [int(line.split()[1], 16) for line in lines if line.startswith(b"ShdPnd:")]
    except (FileNotFoundError, ProcessLookupError):
        return True
    return any(mask & _HALTING for mask in masks)


def _has_given_up_refill(handle: Handle) -> bool:
    kinds = [event.kind for event in recorded(handle) if event.kind in ("damage_found", "unfilled")]
    return kinds[-1:] == ["unfilled"]
