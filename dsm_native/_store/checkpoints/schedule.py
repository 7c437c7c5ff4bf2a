"""The schedule that a cluster with periodic checkpoints stores, and the saves that follow it.

Any process may be the last to leave, so each must know the directory. The first directory stays for
the cluster's life. The schedule is in the control header, so it survives the loss of a node. A
region repeats it to record `restore=True`, or a path that is too long for the header.
_native/lifetime/rules.py says when a cluster is saved and when it is removed.

The process that ends a cluster saves it again after the stop, if others could still write.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from typing import Any

from dsm_native._base.lifetime.unit import (
    F_OFD_SETLK,
    F_OFD_SETLKW,
    SCHEDULING,
    file_lock,
    is_locked,
)
from dsm_native._base.per_process import HandleSlot
from dsm_native._base.threads import sleep
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header
from dsm_native._store.checkpoints.final import retry_if_interrupted
from dsm_native._store.checkpoints.visits import attach_reader, count_finished_visits, mark_saved
from dsm_native.exceptions import (
    ClosedError,
    CorruptError,
    DSMError,
    NoReplicasAvailableError,
    SystemCallError,
)

_REGION = OWN_REGIONS + "schedule"
_SCHEDULE = "checkpoints"  # the interval and the first directory
IN_FLIGHT_S = 0.1  # for writes that started before a stop to take their locks
# The processes that were alive when this handle stopped the cluster, for the checkpoint after it.
STOPPED_PIDS: HandleSlot[set[int]] = HandleSlot()


def _open_region(handle: Handle) -> Any:
    from dsm_native._store.regions.hidden import cached_region

    return cached_region(handle, _REGION)


def _read(handle: Handle, key: str) -> Any:
    with contextlib.suppress(ClosedError, CorruptError, NoReplicasAvailableError):
        if _REGION in handle.region_numbers():
            return _open_region(handle).get(key)
    return None


def has_schedule(handle: Handle) -> bool:
    """Return whether the cluster is running and has a schedule, even an unreadable one."""
    with contextlib.suppress(ClosedError, CorruptError, OSError):
        return header.read(handle.descriptor, "schedule") > 0
    return False


def read_schedule(handle: Handle) -> tuple[float, str] | None:
    """Return the interval and the directory, or None if none can be read."""
    schedule: tuple[float, str] | None = _read(handle, _SCHEDULE)
    with contextlib.suppress(ClosedError, CorruptError, OSError):
        interval = header.read_seconds(handle.descriptor, "schedule")
        if interval and (path := header.read_directory(handle.descriptor)):
            return interval, path
    return schedule


def is_same_directory(one: str, other: str) -> bool:
    """Compare two absolute paths, which need not exist."""
    return one == other or os.path.realpath(one) == os.path.realpath(other)


def is_restored(handle: Handle) -> bool:
    """Return whether an opener has passed `data_dir` or `restore=True`."""
    return _read(handle, _SCHEDULE) is not None


def restores_from(handle: Handle, path: str) -> bool:
    """Return whether an opener has passed one of those settings with this directory."""
    stored = read_schedule(handle)
    return stored is not None and is_same_directory(stored[1], path) and is_restored(handle)


def has_other_clients(handle: Handle) -> bool:
    """Return whether another handle keeps the cluster alive."""
    return is_locked(handle.descriptor, header.KEEPING)


def has_other_processes(handle: Handle) -> bool:
    """Return whether any other handle is attached, including those of nodes and actors."""
    return sum(entry["alive"] for entry in handle.participants()) > 1


def store_schedule(handle: Handle, schedule: tuple[float, str], restores: bool) -> str:
    """Store a schedule unless the cluster has another directory. Return the cluster's directory.

    The interval can grow only while the cluster has no other client.
    """
    descriptor = handle.descriptor
    file_lock(descriptor, F_OFD_SETLKW, fcntl.F_WRLCK, SCHEDULING)
    try:
        interval, path = read_schedule(handle) or schedule
        if not is_same_directory(path, schedule[1]):
            return path
        if schedule[0] < interval or not has_other_clients(handle):
            interval = schedule[0]
        fits = header.write_directory(descriptor, path)
        header.write(
            descriptor, "schedule", max(1, round(min(interval, header.LINGER_MAX_S) * 1e3))
        )
    finally:
        file_lock(descriptor, F_OFD_SETLK, fcntl.F_UNLCK, SCHEDULING)
    if (restores or not fits) and _read(handle, _SCHEDULE) != (interval, path):
        _open_region(handle)[_SCHEDULE] = interval, path
    return path


def record_checkpoint(handle: Handle, taken_at: float) -> None:
    """Record the Unix time at which the directory was last known to be up to date."""
    header.write(handle.descriptor, "saved_at", int(taken_at * 1000))


def describe_schedule(handle: Handle) -> dict[str, Any] | None:
    """Return the entry "checkpoints" of `Cluster.stats`."""
    if (schedule := read_schedule(handle)) is None:
        return None
    saved_at = header.read_seconds(handle.descriptor, "saved_at")
    since = saved_at or header.read(handle.descriptor, "config.created_ns") / 1e9
    return {
        "directory": schedule[1],
        "interval_s": schedule[0],
        "saved_at": saved_at or None,
        "age_s": max(0.0, time.time() - since),
    }


def save_if_scheduled(
    handle: Handle, path: str | None = None, *, final: bool = True, flushes: bool = True
) -> None:
    """Write a checkpoint to the schedule's directory.

    Args:
        path: The schedule's directory, if the caller knows it.
        final: Whether no later attempt follows.
        flushes: Whether to ask for a flush of the write-back caches.
    """
    if path is None and not has_schedule(handle):
        return
    from dsm_native._store.checkpoints.timer import save

    if not (path := path or (read_schedule(handle) or (0, ""))[1]):
        handle.region_numbers()  # raises if the cluster has stopped meanwhile
        raise CorruptError(
            f"cannot save cluster {handle.name!r}: the record of its directory is lost; open it "
            "with its checkpoint settings"
        )
    started_at = time.time()
    save(handle, path, final=final, restores=restores_from(handle, path), flushes=flushes)
    record_checkpoint(handle, started_at)


def save_after_stop(handle: Handle) -> None:
    """Save the last writes of a stopped cluster. `Handle.retain` must precede the stop."""
    if not has_schedule(handle):
        return
    sleep(IN_FLIGHT_S)
    try:
        save_if_scheduled(handle)
    except (DSMError, OSError) as error:
        raise describe_failure(
            handle.name, error, "the writes that other processes made during its stop are lost"
        ) from error


def describe_failure(name: str, cause: BaseException, consequence: str) -> DSMError:
    """Return the error for a failed final checkpoint. It is an OSError if the cause is one."""
    message = (
        f"the final checkpoint of cluster {name!r} failed: "
        f"{str(cause) or type(cause).__name__}; {consequence}"
    )
    if isinstance(cause, OSError) and cause.errno:
        return SystemCallError(cause.errno, message)
    return DSMError(message)


def save_if_finished(handle: Handle) -> None:
    """After `finish_writing`, save the cluster and mark it, unless another process may write."""
    if visits := count_finished_visits(handle):
        save_if_scheduled(handle)
        mark_saved(handle, visits)


def end_cluster(handle: Handle, has_writers: bool) -> None:
    """Remove a cluster that has just been saved. The caller keeps clients out."""
    handle.retain()
    handle.stop()
    try:
        if has_writers:
            retry_if_interrupted(save_after_stop, handle)
    finally:
        handle.unlink()


def save_as_visitor(name: str, saved_at: int | None = None) -> None:
    """Save a cluster without keeping it alive.

    Args:
        saved_at: If given, the call does nothing once that field of the header has changed.
    """
    with contextlib.closing(attach_reader(name)) as handle:
        if saved_at not in (None, header.read(handle.descriptor, "saved_at")):
            return
        visits = count_finished_visits(handle)
        save_if_scheduled(handle, final=saved_at is None)
        mark_saved(handle, visits)
