"""Wakes the waiters of a key lock when the process that holds it exits.

Nodes and the owner do this after every death (csrc/node/watch.h), but an opened cluster may have
neither. A waiter therefore starts a thread that watches the holder for one second at a time. This
only reduces latency: without it, the waiter checks again after its time slice.
"""

from __future__ import annotations

import contextlib
import os
import select
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._base.per_process import PerHandle
from dsm_native._base.threads import Thread
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.waiting import pidfd_open, wake_all
from dsm_native.exceptions import DSMError

WATCH_MS = 1000

_watched: PerHandle[set[int]] = PerHandle(lambda handle: set())  # the pids of holders


def watch_holder(handle: Handle, pid: int) -> None:
    """Make sure that a thread watches the process. Call this before each slice of a wait."""
    if not handle.owner and pid != os.getpid() and pid not in _watched.get(handle):
        _watched.get(handle).add(pid)
        with contextlib.suppress(RuntimeError):  # the thread cannot be started
            Thread(_watch, (handle, pid), name="dsm-holder").start()


def _watch(handle: Handle, pid: int) -> None:
    with contextlib.suppress(OSError, DSMError), open(pidfd_open(pid), "rb", 0) as process:
        poller = select.poll()
        poller.register(process, select.POLLIN)
        if poller.poll(WATCH_MS):
            wake_all(handle)
    _watched.get(handle).discard(pid)
