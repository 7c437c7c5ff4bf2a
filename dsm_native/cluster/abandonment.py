"""Notices that `open` resumes a cluster whose guard was killed before it could remove it.

A batch scheduler kills all processes of a job at once. The data stays, because a container that
restarts slowly may rely on it. The record of the last use only serves this warning.
"""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._base.jobs import PRIVATE_CLUSTER, find_job
from dsm_native._base.log import warn
from dsm_native._base.stale_segments import FOLDER, control_of
from dsm_native._base.unit import is_locked
from dsm_native._lifetime import header
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.members import ABANDONED_S


def record_opening(control: int) -> None:
    """Record the time and this process's job. The guard then updates the time."""
    header.write_last_use(control, time.monotonic(), os.fsencode(find_job()))


def measure_abandonment(name: str, may_restore: bool) -> float | None:
    """Return the seconds since a cluster's last use, or None unless it should have been removed.

    Args:
        name: The cluster's name.
        may_restore: Whether the data of a cluster with checkpoints is meant to return.
    """
    with contextlib.suppress(OSError), open(f"{FOLDER}/{control_of(name)}", "r+b", 0) as file:
        control = file.fileno()
        if is_locked(control, header.KEEPING) or is_locked(control, header.GUARDED):
            return None
        linger, ends = header.read_seconds(control, "linger"), header.read_seconds(control, "ends")
        if linger > header.LINGER_MAX_S or (may_restore and header.read(control, "schedule")):
            return None
        used_at, is_same_job = header.read_last_use(control, os.fsencode(find_job()))
        now = time.monotonic()
        if not used_at:  # no opener has recorded a use
            return None
        has_expired = 0 < ends <= now or now - used_at > max(linger, ABANDONED_S)
        if has_expired or not (linger or is_same_job):
            return now - used_at
    return None


def report_abandonment(name: str, age_s: float) -> None:
    """Log the warning."""
    age = f"{age_s:.0f} seconds" if age_s < 7200 else f"{age_s / 3600:.0f} hours"
    warn(
        "cluster %r continues with data that was last used %s ago, because all its processes were "
        "killed before they could remove it, as at the end of a batch job; to start empty, first "
        "run `dsm stop %s`, or `dsm clean` for all unused clusters, or %s",
        name, age, name, PRIVATE_CLUSTER,
    )  # fmt: skip
