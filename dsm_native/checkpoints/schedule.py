"""The checkpoint schedule that `restore=True` stores in a cluster.

Any process may be the last to leave. With a stored schedule, every client therefore saves when it
closes. The guard saves for clients that a signal has ended, and `dsm stop` saves too.

The process that ends a cluster saves it again after the stop, if others could still write.
"""

from __future__ import annotations

import contextlib
import os

from dsm_native._base.log import warn
from dsm_native._base.threads import sleep
from dsm_native._base.unit import write_interval
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import VISITOR, Handle
from dsm_native.checkpoints.final import retry_if_interrupted
from dsm_native.exceptions import ClosedError, CorruptError, DSMError, NoReplicasAvailableError

_REGION = OWN_REGIONS + "schedule"
IN_FLIGHT_S = 0.1  # for writes that started before a stop to take their locks


def read_schedule(handle: Handle) -> tuple[float, str] | None:
    """Return the interval and the directory, or None if none can be read."""
    with contextlib.suppress(ClosedError, CorruptError, NoReplicasAvailableError):
        if _REGION in handle.region_numbers():
            from dsm_native.regions.hidden import cached_region

            schedule: tuple[float, str] | None = cached_region(handle, _REGION).get("checkpoints")
            return schedule
    return None


def store_schedule(handle: Handle, schedule: tuple[float, str]) -> None:
    """Store the interval and the directory. The newest ones win."""
    from dsm_native.regions.hidden import cached_region

    if read_schedule(handle) != schedule:
        cached_region(handle, _REGION)["checkpoints"] = schedule
    write_interval(handle.descriptor, schedule[0])


def save_if_scheduled(handle: Handle) -> None:
    """Take a final checkpoint if the cluster has a stored schedule."""
    if schedule := read_schedule(handle):
        from dsm_native.checkpoints.timer import save

        save(handle, schedule[1], final=True)


def save_after_stop(handle: Handle) -> None:
    """Save the last writes of a stopped cluster. `Handle.retain` must precede the stop."""
    sleep(IN_FLIGHT_S)
    try:
        save_if_scheduled(handle)
    except (DSMError, OSError) as error:
        warn("cluster %r may have lost writes during its stop: %s", handle.name, error)


def end_if_last(handle: Handle) -> None:
    """Before closing, end a cluster that has no other client, but nodes or actors that write."""
    with contextlib.suppress(ClosedError, CorruptError):
        has_others = sum(entry["alive"] for entry in handle.participants()) > 1
        if has_others and read_schedule(handle) and handle.begin_leaving():
            _end(handle)


def _end(handle: Handle) -> None:
    handle.retain()
    handle.stop()
    try:
        retry_if_interrupted(save_after_stop, handle)
    finally:
        handle.unlink()


def save_as_visitor(name: str) -> None:
    """Save a cluster without keeping it alive. The guard runs this in a new process."""
    handle = Handle.attach(name, VISITOR)
    try:
        save_if_scheduled(handle)
    finally:
        handle.close()


def end_as_visitor(name: str, inode: int) -> None:
    """End an expired cluster and save its last writes. The guard keeps clients out meanwhile.

    Args:
        name: The cluster's name, which another cluster may have taken by now.
        inode: The inode of the expired cluster's control segment.
    """
    with contextlib.closing(Handle.attach(name, VISITOR)) as handle:
        if os.fstat(handle.descriptor).st_ino == inode:
            _end(handle)
