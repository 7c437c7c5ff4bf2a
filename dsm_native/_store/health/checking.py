"""Verifies objects and synchronization primitives for `Cluster.check`."""

from __future__ import annotations

from collections.abc import Callable

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.check import check_segments
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.primitives.sync import check_named
from dsm_native._store.health.reports import CheckReport

POLL_S = 0.05


def check_objects(
    handle: Handle, repair: bool, start_nodes: Callable[[], None] | None
) -> CheckReport:
    """Verify the node segments, and repair them if requested.

    Only the coordinator can replace a segment that is beyond repair. With `start_nodes`, a repair
    ensures that there is one, waits up to `lock_timeout` for it, and then repairs the rest.
    """
    stripes, objects, value_bytes, problems, repaired, messages, repairs, broken = check_segments(
        handle, repair
    )
    if broken and repair and start_nodes:
        start_nodes()
        deadline = time.monotonic() + handle.lock_timeout
        remaining = broken
        while remaining and time.monotonic() < deadline:
            time.sleep(POLL_S)
            remaining = check_segments(handle, False)[7]
        stripes, objects, value_bytes, _, repaired_later, _, later_repairs, remaining = (
            check_segments(handle, True)
        )
        replaced = max(broken - remaining, 0)
        repaired += repaired_later + replaced
        repairs += later_repairs + [f"segment beyond repair was replaced ({replaced} in all)"] * (
            replaced > 0
        )
    return CheckReport(stripes, objects, value_bytes, problems, repaired, messages, repairs)


def check_primitives(handle: Handle, repair: bool) -> tuple[int, int, list[str], list[str]]:
    """Verify synchronization primitives. Return (problems, repaired, messages, repairs)."""
    messages, repairs = check_named(handle, repair)
    return len(messages), len(repairs), messages, repairs
