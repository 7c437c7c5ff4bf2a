"""Reports that a cluster's control segment was unlinked while this process is attached.

A process that created or opened the cluster checks this in its event log's thread (log.py). This
module covers the processes without that thread: those that called `attach`, and forked children
once they use the cluster. One thread polls all their clusters, and exits after the last is closed.
Like the event log's thread, it records the use, releases idle memory and watches `memory.high`.
"""

from __future__ import annotations

import contextlib
import os
import posix
import weakref

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._base.per_process import HandleSlot
from dsm_native._base.threads import importing, start_native
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import ON_REJOIN, Handle
from dsm_native._native.cluster.members import release_idle_memory
from dsm_native._native.lifetime import header
from dsm_native._store.health.throttling import HAS_HIGH_LIMIT, avert_throttling
from dsm_native.exceptions import DSMError

POLL_S = 0.5
_control_file: HandleSlot[tuple[str, int]] = HandleSlot()  # its path and inode
_MESSAGE = (
    "cluster %r: its files in %s were unlinked while it is in use, so processes that start now "
    "get a separate, empty cluster. Restart all its processes. If systemd removed the files at a "
    "logout, set RemoveIPC=no in logind.conf or run the service as a system user"
)

# By pid, because a child may rejoin in a fork handler that runs before any of this module.
_watched: dict[int, list[weakref.ref[Handle]]] = {}
_pollers: dict[int, object] = {}  # `setdefault` elects one thread without a lock


def report_unlinked(name: str) -> None:
    """Log the error. Without a handler, `logging` prints it to standard error."""
    with importing:
        import logging
    logging.getLogger("dsm_native").error(_MESSAGE, name, FOLDER)


def watch_in_children(handle: Handle) -> None:
    """Make each forked child watch the cluster from its first use of it."""
    path = f"{FOLDER}/{control_of(handle.name)}"
    _control_file.set(handle, (path, _inode(path)))
    handle.kept[ON_REJOIN] = watch


def watch(handle: Handle) -> None:
    """Watch a cluster that `watch_in_children` has prepared. This call waits for no lock."""
    pid, claim = os.getpid(), object()
    _watched.setdefault(pid, []).append(weakref.ref(handle))
    if _pollers.setdefault(pid, claim) is claim:
        try:
            start_native(_poll, pid, claim)
        except RuntimeError:  # no thread can be started
            del _pollers[pid]


def _inode(path: str) -> int:
    try:
        return posix.stat(path).st_ino
    except FileNotFoundError:
        return -1


def _check(handle: Handle | None) -> bool:
    """Report the cluster if it was unlinked. Return whether it must be checked again."""
    if handle is None or (control := _control_file.peek(handle)) is None:
        return False
    path, original = control
    inode = _inode(path)
    if handle.closed:  # read second, because an orderly stop comes before the unlinking
        return False
    if inode >= 0 and inode == original:
        with contextlib.suppress(DSMError):  # the cluster may be stopping
            release_idle_memory(handle)
            header.record_use(handle.descriptor, time.monotonic())
        if HAS_HIGH_LIMIT:
            avert_throttling(handle)
        return True
    report_unlinked(handle.name)
    return False


def _poll(pid: int, claim: object) -> None:
    watched = _watched[pid]
    while _pollers.setdefault(pid, claim) is claim:
        for reference in [*watched]:
            with contextlib.suppress(OSError):
                if not _check(reference()):
                    watched.remove(reference)
        if watched:
            time.sleep_thread(POLL_S)
            continue
        del _pollers[pid]
        if not watched:  # a later `watch` starts its own thread
            return
