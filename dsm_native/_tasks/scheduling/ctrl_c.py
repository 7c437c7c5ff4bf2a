"""Cancels this process's work on a cluster when a `KeyboardInterrupt` leaves a wait for it.

Tasks and calls of actors each add their function when they are imported.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from dsm_native._native.cluster.handle import Handle
from dsm_native._store import attached

cancelers: list[Callable[[Handle], None]] = []


def can_get_ctrl_c() -> bool:
    """Return False in a worker or another thread, whose `KeyboardInterrupt` concerns one task."""
    return attached.own() is None and threading.current_thread() is threading.main_thread()


def cancel_cluster_work(handle: Handle) -> None:
    """Cancel the tasks and the calls of actors, except for those of pools and detached ones."""
    for cancel in cancelers if can_get_ctrl_c() else ():
        cancel(handle)
