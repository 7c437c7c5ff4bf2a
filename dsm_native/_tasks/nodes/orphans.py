"""Reaps the library's orphans in a program that is PID 1, as in a container without an init.

Guards, nodes, actors and standbys can outlive their parents, and then become children of PID 1. A
thread waits for those that have a tag (process_tags.py), each by its pid. It takes no exit status
from the program's own children. It runs until the program exits, because a guard outlives its
cluster. `threading` does not list it, because a program may wait for all threads after closing its
clusters.
"""

from __future__ import annotations

import contextlib
import os
import threading
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._base.threads import start_native, unpatched
from dsm_native._native import steady_time as time
from dsm_native._tasks.nodes.capture import SHELL_NAME
from dsm_native._tasks.nodes.launch import interpreter
from dsm_native._tasks.nodes.process_tags import has_tags, read_tag

POLL_S = 0.25
STATUS_S = 2.0  # for the thread that has started a node or an actor to read its exit status
_NAME_BYTES = 15  # of a process in /proc

reaper_ids: set[int] = set()  # the native id of the thread, once it runs
_running = unpatched("_thread", "allocate_lock")()


def start_reaper() -> None:
    """Start the thread, unless it runs."""
    if _running.acquire(blocking=False):
        try:
            start_native(_reap_forever)
        except RuntimeError:  # no thread is available, so the next cluster tries again
            _running.release()


def _reap_forever() -> None:
    reaper_ids.add(threading.get_native_id())
    found_at: dict[int, float] = {}
    foreign: set[int] = set()  # a program can collect thousands, so each is examined once
    while True:
        time.sleep_thread(POLL_S)
        now, pids = time.monotonic(), _list_candidates()
        foreign &= pids
        zombies = [pid for pid in pids - foreign if _has_zombie(os.P_PID, pid)]
        found_at = {pid: found_at.get(pid, now) for pid in zombies}
        for pid, since in found_at.items():
            with contextlib.suppress(OSError):  # another thread has reaped it
                if not _is_ours(pid):
                    foreign.add(pid)
                elif _is_adopted(pid) or now - since >= STATUS_S:
                    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG)


def _list_candidates() -> set[int]:
    """Return all pids, or none if this process has no zombie."""
    with contextlib.suppress(OSError):
        if _has_zombie(os.P_ALL, 0):
            return set(map(int, filter(str.isdecimal, os.listdir("/proc"))))
    return set()


def _has_zombie(kind: int, pid: int) -> bool:
    try:
        return os.waitid(kind, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False


def _is_adopted(pid: int) -> bool:
    """Return whether it is surely an orphan. A child of PID 1 inherits its session or leads one."""
    return os.getsid(pid) not in (0, 1, pid)


def _is_ours(pid: int) -> bool:
    if has_tags():
        # In a default container, not even root can read the tag of another user's process.
        with contextlib.suppress(PermissionError):
            return read_tag(pid) not in (None, read_tag(0))  # PID 1 may have inherited a tag
    with open(f"/proc/{pid}/comm", "rb") as file:
        name = os.fsencode(os.path.basename(interpreter()))[:_NAME_BYTES]
        return _is_adopted(pid) and file.read().rstrip(b"\n") in (name, SHELL_NAME.encode())
