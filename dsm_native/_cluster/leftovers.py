"""Decides whether `open` joins the memory that a stopped service has left, or discards it.

While no process uses a cluster, its directory is the data. A saved cluster is therefore removed if
that directory was replaced, or if it has another segment layout. The opener then restores it.
An unsaved cluster is removed too if a later run on another host has continued the directory.

The opener holds the clients' file lock exclusively meanwhile. It removes the memory last, after it
has verified the directory, so a kill at any step leaves a state from which the next one repeats.
"""

from __future__ import annotations

import contextlib
import math
import os
from typing import Any

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of, excluding_clients, is_used
from dsm_native._base.log import warn
from dsm_native._cluster.expiry import adopt
from dsm_native._native.cluster.members import LAYOUT_VERSION
from dsm_native._native.lifetime import header
from dsm_native._store.checkpoints import replacement, schedule, timer
from dsm_native._store.checkpoints.chain import describe_time, find_intact
from dsm_native._store.checkpoints.directory import writing
from dsm_native._store.checkpoints.latest import is_schedule_directory, read_latest
from dsm_native._store.checkpoints.listing import is_empty
from dsm_native._store.checkpoints.request import SavingRequest
from dsm_native._store.checkpoints.set_aside import prune_sets
from dsm_native._store.checkpoints.visits import attach_reader, count_finished_visits
from dsm_native._store.health.log import INFO, get_logger
from dsm_native.exceptions import (
    ClosedError,
    ClusterNotFoundError,
    CorruptError,
    LayoutError,
    UsageError,
)

_END_TIMEOUT_S = 5.0  # for the nodes of another layout


def remove_if_superseded(request: SavingRequest) -> None:
    """Remove an unused cluster whose directory must be restored instead.

    Raises:
        UsageError: If the directory was replaced, and the cluster has unsaved writes.
        CorruptError: If the directory was replaced, and has no intact checkpoint.
        LayoutError: If the cluster has another layout, and the directory may lack its data.
    """
    try:
        control = os.open(f"{FOLDER}/{control_of(request.name)}", os.O_RDWR | os.O_NOFOLLOW)
    except OSError:  # attaching reports all but a missing cluster
        return
    try:
        if is_schedule_directory(control, path := request.choose_directory()):
            _check_leftover(request, control, path)
    finally:
        os.close(control)


def _check_leftover(request: SavingRequest, control: int, path: str) -> None:
    name, is_other = request.name, header.read(control, "layout_version") != LAYOUT_VERSION
    if not is_other and (is_used(control) or _is_memory_current(request, control, path)):
        return
    if not is_other:
        adopt(name, control)
    with excluding_clients(control, math.inf) as is_unused:
        if not os.fstat(control).st_nlink:  # another opener was first
            return
        if is_other:
            _remove_other_layout(name, control, path, is_unused)
        elif is_unused:
            with contextlib.suppress(ClosedError, ClusterNotFoundError):  # it has just ended
                _remove_replaced(name, control, path)


def _is_memory_current(request: SavingRequest, control: int, path: str) -> bool:
    if not is_empty(path):
        return replacement.is_as_left(control, path)
    source = request.choose_source(path)
    if source != path and not replacement.has_latest(control, source):
        warn(
            "cluster %r continues with its data in memory, and ignores the checkpoints in %s; to "
            "restore those, stop the service and put them in place of %s",
            request.name, source, path,
        )  # fmt: skip
    return True


def _remove_replaced(name: str, control: int, path: str) -> None:
    with contextlib.closing(attach_reader(name)) as handle:
        if not schedule.restores_from(handle, path):
            return
        with writing(handle, path, timer.FINAL_TIMEOUT_S):
            if not replacement.is_replaced(handle, path):
                return
        keep_memory = f"to keep the data in memory, run `mv {path} {path}.other`"
        has_workers = not count_finished_visits(handle)  # which keep it from counting as saved
        is_continued = replacement.is_continued(handle, state := find_intact(path))
        if header.is_unsaved(control) and not has_workers and not is_continued:
            raise UsageError(
                f"cannot open cluster {name!r}: {path} was replaced, but the cluster's memory may "
                f"have unsaved writes; to use the directory, run `dsm stop {name}`, which saves "
                f"the memory in its subdirectory set-aside; {keep_memory}"
            )
        if not state:
            raise CorruptError(
                f"cannot open cluster {name!r}: {path} was replaced, but holds no intact "
                f"checkpoint; put a complete backup in its place; {keep_memory}"
            )
        timer.save(handle, path, final=True, restores=True)
        schedule.end_cluster(handle, has_writers=has_workers)
    own = replacement.name_own_set(control, path)
    warn(
        "%s was %s, so cluster %r starts with the state of %s; its former data is in %s",
        path, "continued elsewhere" if is_continued else "replaced", name, describe_time(state),
        own,
    )  # fmt: skip
    prune_sets(name, path)


def _is_latest(control: int, path: str, state: dict[str, Any]) -> bool:
    """Return whether a checkpoint's header is that of the cluster's last save."""
    if state.get("cluster") != replacement.read_cluster(control):
        return False
    return state["number"] >= read_latest(control).number and replacement.is_as_left(control, path)


def _remove_other_layout(name: str, control: int, path: str, is_unused: bool) -> None:
    from dsm_native._base.lifetime import other_releases

    discard = f"`dsm stop {name} --no-checkpoint` discards the memory"
    if not is_unused:
        cause = "it is still in use; stop all its processes, and then start this release"
    elif header.is_unsaved(control):
        cause = (
            f"its memory may have unsaved writes; to save them, run `dsm stop {name}` with that "
            f"release; {discard}, and the service then starts from {path}"
        )
    elif not _is_latest(control, path, state := find_intact(path)):
        cause = (
            f"{path} lacks its last checkpoint; to save the memory, move that directory away and "
            f"run `dsm stop {name}` with that release; {discard}"
        )
    elif state["format"] < 3:
        cause = (
            "its checkpoints lack its queues, counters, atomic arrays and detached tasks; drain or "
            f"copy those with that release, and then run `dsm stop {name}`"
        )
    elif other_releases.stop(name, _END_TIMEOUT_S):
        cause = f"its nodes do not exit; run `dsm stop {name}`"
    else:
        if logger := get_logger(INFO):
            logger.info("removed the saved cluster %r of another release", name)
        return
    raise LayoutError(
        f"cannot open cluster {name!r}: another release of dsm_native created it with segment "
        f"layout {header.read(control, 'layout_version')}, this release uses layout "
        f"{LAYOUT_VERSION}, and {cause}"
    )
