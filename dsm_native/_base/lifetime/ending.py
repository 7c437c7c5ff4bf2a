"""Lets workers release the program's objects before their cluster stops.

The process that is about to stop a cluster asks the nodes, and then the actors, which a node's
finalizer may still call. It waits for each group within a time limit, and kills no process. A
worker that has finished stays until the stop, so that no process replaces it.

All state is in file locks on the control segment, so a kill withdraws a request or an answer.
"""

from __future__ import annotations

import contextlib
import fcntl
from collections.abc import Callable

from dsm_native._base.lifetime.unit import ENDING, F_OFD_SETLK, file_lock, is_locked
from dsm_native._base.threads import importing, sleep
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import limits
from dsm_native.exceptions import DSMError

NODES, ACTORS = ENDING, ENDING + 3  # the first of each group's locks
_ASKED, _HOLDING, _RELEASING = range(3)
_PAUSE_MIN_S, _PAUSE_MAX_S = 0.0003, 0.02


def set_lock(handle: Handle, number: int, is_set: bool) -> None:
    """Take or release a shared lock of the control segment."""
    with contextlib.suppress(DSMError, OSError):  # it has stopped, or the descriptor was closed
        file_lock(
            handle.descriptor, F_OFD_SETLK, fcntl.F_RDLCK if is_set else fcntl.F_UNLCK, number
        )


def has_lock(handle: Handle, number: int) -> bool:
    """Return whether another process holds a lock of the control segment."""
    try:
        return not handle.closed and is_locked(handle.descriptor, number)
    except (DSMError, OSError):
        return False


def poll(continues: Callable[[float], bool]) -> None:
    """Call the function with the seconds that have passed, until it returns False."""
    began = time.monotonic()
    while continues(waited := time.monotonic() - began):
        sleep(min(_PAUSE_MIN_S + waited / 8, _PAUSE_MAX_S))


def set_holding(handle: Handle, group: int, is_holding: bool) -> None:
    """In a worker, declare whether a stop should wait for it."""
    set_lock(handle, group + _HOLDING, is_holding)


def set_releasing(handle: Handle, group: int, is_releasing: bool) -> None:
    """In a worker, declare that it has finished its calls and joined its threads."""
    set_lock(handle, group + _RELEASING, is_releasing)


def is_asked(handle: Handle, group: int) -> bool:
    """Return whether another process is about to stop the cluster, and has asked this group."""
    return has_lock(handle, group + _ASKED)


def await_stop(handle: Handle, group: int) -> None:
    """If the group has been asked, wait until the cluster stops or the request is withdrawn."""
    poll(lambda _: is_asked(handle, group))


def has_holders(handle: Handle) -> bool:
    """Return whether a stop should call `release_workers` first."""
    return has_lock(handle, NODES + _HOLDING) or has_lock(handle, ACTORS + _HOLDING)


def release_workers(handle: Handle) -> None:
    """Ask the workers to exit, and wait. The caller must then stop the cluster, or `withdraw`."""
    for group in NODES, ACTORS:
        set_lock(handle, group + _ASKED, True)
        with contextlib.suppress(DSMError, ImportError):  # it has stopped, or Python is exiting
            _await_group(handle, group)


def _await_group(handle: Handle, group: int) -> None:
    with importing:
        from dsm_native._native.tasks.mailbox import Mailbox

    mailboxes = [Mailbox(handle, node) for node in range(handle.worker_count * (group == NODES))]
    active_at = 0.0

    def continues(waited: float) -> bool:
        nonlocal active_at
        if has_lock(handle, group + _RELEASING):
            active_at = waited
        for mailbox in mailboxes:
            mailbox.wake()
        is_late = waited > min(active_at + limits.BUSY_S, limits.EXIT_S)
        return has_lock(handle, group + _HOLDING) and not is_late

    poll(continues)


def withdraw(handle: Handle) -> None:
    """Cancel this process's request. The workers that have followed it exit and are replaced."""
    for group in NODES, ACTORS:
        set_lock(handle, group + _ASKED, False)
