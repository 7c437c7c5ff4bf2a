"""Decides whether the children that outlast a manager's script can still make progress.

    CHILDREN         the identities of the children that the exiting process joins
    (WAITING, pid)   when that child last reported a long wait as its only activity

All managers of a process share these keys, because a child can use several of them.
"""

from __future__ import annotations

import multiprocessing
import os
import threading

from dsm_native._native import steady_time as time
from dsm_native._native.lifetime.proc import read_start
from dsm_native._native.waiting import process_alive
from dsm_native._store.regions.region import DirectRegion

CHILDREN, WAITING = "children", "waiting"
REPORT_VALID_S = 1.0  # several slices of a wait
_SERVICE_THREADS = ("dsm ", "dsm-", "QueueFeederThread")


def _has_other_threads() -> bool:
    others = set(threading.enumerate()) - {threading.current_thread()}
    return any(not thread.name.startswith(_SERVICE_THREADS) for thread in others)


def record_children(region: DirectRegion) -> None:
    """List the processes that could still end a wait. The exiting process calls this."""
    pids = [child.pid for child in multiprocessing.active_children() if child.pid]
    region.put(CHILDREN, [(pid, start) for pid in pids if (start := read_start(pid))])


def report_wait(region: DirectRegion) -> bool:
    """Record this thread's long wait, and return whether all live children only wait."""
    if _has_other_threads() or multiprocessing.active_children():
        return False
    now = time.monotonic()
    region.put((WAITING, os.getpid()), now)
    return all(
        now - region.get((WAITING, pid), 0) < REPORT_VALID_S
        for pid, start_ticks in region[CHILDREN]
        if process_alive(pid, start_ticks)
    )
