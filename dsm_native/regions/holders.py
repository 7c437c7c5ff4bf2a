"""Wakes who waits for a key when the process that holds it ends.

Nodes and the owner do that for every death (csrc/node/watch.h), but a cluster that was opened may
have neither. So who waits has a thread sleep on the holder's process, for a second at a time. It
only says when to look: without it, the waiter looks after its slice.
"""

from __future__ import annotations

import contextlib
import os
import select

from dsm_native._base.threads import Thread
from dsm_native._native.handle import Handle
from dsm_native._native.waiting import pidfd_open, wake_all
from dsm_native.exceptions import DSMError

WATCH_MS = 1000

_watched: set[tuple[Handle, int]] = set()
os.register_at_fork(after_in_child=_watched.clear)


def watch_holder(handle: Handle, pid: int) -> None:
    """Before each slice of a wait for that process."""
    if not handle.owner and pid != os.getpid() and (handle, pid) not in _watched:
        _watched.add((handle, pid))
        with contextlib.suppress(RuntimeError):  # no thread can be had
            Thread(_watch, (handle, pid), name="dsm-holder").start()


def _watch(handle: Handle, pid: int) -> None:
    with contextlib.suppress(OSError, DSMError), open(pidfd_open(pid), "rb", 0) as process:
        poller = select.poll()
        poller.register(process, select.POLLIN)
        if poller.poll(WATCH_MS):
            wake_all(handle)
    _watched.discard((handle, pid))
