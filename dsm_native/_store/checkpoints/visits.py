"""Records in the control header that a checkpoint has every write, so that any release can tell.

A cluster is saved while `saved_visits` equals the number of attachments
(_native/lifetime/header.py). A process that will write no more holds a file lock until it leaves. A
save records that number if all attached processes held the lock when it started. A kill can only
leave the cluster unsaved.
"""

from __future__ import annotations

import contextlib
import fcntl
import threading

from dsm_native._base.lifetime.unit import F_OFD_SETLK, FINISHED, SAVERS, file_lock, is_locked
from dsm_native._base.threads import Thread, green
from dsm_native._native.cluster.handle import VISITOR, Handle
from dsm_native._native.lifetime import header
from dsm_native._native.waiting import process_alive
from dsm_native.exceptions import ClosedError, ClusterNotFoundError, DSMError


def attach_reader(name: str) -> Handle:
    """Attach as a visitor that writes no data. A saved cluster stays saved."""
    handle = Handle.attach(name, VISITOR)
    try:
        visits = header.count_visits(handle.descriptor)
        if header.read(handle.descriptor, "saved_visits") == visits - 1:
            header.write(handle.descriptor, "saved_visits", visits)
        finish_writing(handle)  # not earlier, or another process could count this visit too
    except ClosedError:
        handle.close()
        raise ClusterNotFoundError(
            f"cannot attach to cluster {name!r}: it has just ended"
        ) from None
    return handle


def has_writing_threads(paused: threading.Thread | None = None) -> bool:
    """Return whether a greenlet, or any thread but the caller and `paused`, may still write."""
    others = {*threading.enumerate()} - {threading.current_thread(), paused}
    return green() or any(not isinstance(one, Thread) or one.writes for one in others)


def has_finished(handle: Handle, participant: int) -> bool:
    """Return whether another participant has called `finish_writing`."""
    return is_locked(handle.descriptor, FINISHED + participant)


def finish_writing(handle: Handle) -> None:
    """Declare that this process makes no further write that a checkpoint must hold."""
    file_lock(handle.descriptor, F_OFD_SETLK, fcntl.F_RDLCK, FINISHED + handle.participant)


def count_finished_visits(handle: Handle) -> int:
    """Before a save, return the argument for `mark_saved`. It is 0 if others may still write."""
    visits = header.count_visits(handle.descriptor)  # first: a later process changes the count
    others = {one["index"] for one in handle.participants() if one["alive"]} - {handle.participant}
    return visits if all(has_finished(handle, index) for index in others) else 0


def mark_saved(handle: Handle, visits: int) -> None:
    """After a successful save, record the result of `count_finished_visits`."""
    if visits:
        header.write(handle.descriptor, "saved_visits", visits)


def promise_save(handle: Handle, will_save: bool) -> None:
    """Declare whether this process will start another checkpoint before it exits."""
    kind = fcntl.F_RDLCK if will_save else fcntl.F_UNLCK
    with contextlib.suppress(DSMError, OSError):  # the cluster has stopped meanwhile
        file_lock(handle.descriptor, F_OFD_SETLK, kind, SAVERS + handle.participant)


def list_savers(handle: Handle) -> list[tuple[int, int]]:
    """Return the start time and pid of each other process that has promised a save."""
    return [
        (ticks, pid)
        for slot, (kind, _, pid, ticks) in enumerate(header.read_slots(handle.descriptor))
        if kind and is_locked(handle.descriptor, SAVERS + slot) and process_alive(pid, ticks)
    ]
