"""Reaps the library's orphans in a program that is PID 1, as in a container without an init.

Guards, nodes, actors and standbys can outlive their parents, and then become children of PID 1. A
thread waits for those that have a mark (marks.py), each by its pid. It takes no exit status from
the program's own children. It runs until the program exits, because a guard outlives its cluster.
"""

from __future__ import annotations

import contextlib
import os
import time

from dsm_native._base.threads import Thread, unpatched
from dsm_native.nodes.launch import interpreter
from dsm_native.nodes.marks import has_marks, read_mark

POLL_S = 0.25
STATUS_S = 2.0  # for the thread that has started a node or an actor to read its exit status
_NAME_BYTES = 15  # of a process in /proc

_running = unpatched("_thread", "allocate_lock")()


def start_reaper() -> None:
    """Start the thread, unless it runs."""
    if _running.acquire(blocking=False):
        try:
            Thread(_reap_forever, name="dsm orphan reaper").start()
        except RuntimeError:  # no thread is available, so the next cluster tries again
            _running.release()


def _reap_forever() -> None:
    found_at: dict[int, float] = {}
    while True:
        unpatched("time", "sleep")(POLL_S)
        now = time.monotonic()
        found_at = {pid: found_at.get(pid, now) for pid in _list_zombies()}
        for pid, since in found_at.items():
            with contextlib.suppress(OSError):  # another thread has reaped it
                if _is_ours(pid) and (_is_adopted(pid) or now - since >= STATUS_S):
                    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG)


def _list_zombies() -> list[int]:
    with contextlib.suppress(OSError):
        if _has_zombie(os.P_ALL, 0):
            pids = map(int, filter(str.isdecimal, os.listdir("/proc")))
            return [pid for pid in pids if _has_zombie(os.P_PID, pid)]
    return []


def _has_zombie(kind: int, pid: int) -> bool:
    try:
        return os.waitid(kind, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False


def _is_adopted(pid: int) -> bool:
    """Return whether it is surely an orphan. A child of PID 1 inherits its session or leads one."""
    return os.getsid(pid) not in (0, 1, pid)


def _is_ours(pid: int) -> bool:
    if has_marks():
        return read_mark(pid) not in (None, read_mark(0))  # a worker may have started this program
    with open(f"/proc/{pid}/comm", "rb") as file:
        name = os.fsencode(os.path.basename(interpreter()))[:_NAME_BYTES]
        return _is_adopted(pid) and file.read().rstrip(b"\n") == name
