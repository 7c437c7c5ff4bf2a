"""Creates the scheduler through which one process submits tasks to a cluster."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

# `submit` and `map` need these. Neither a signal handler nor a forked child may find them half
# imported, so they are imported here, by the thread that creates the scheduler.
import dsm_native._base.progress
import dsm_native._base.workers.worker_logs
import dsm_native._tasks.scheduling.executor
import dsm_native._tasks.scheduling.finishing  # noqa: F401
from dsm_native._base.lifetime.stale_segments import detached
from dsm_native._tasks.nodes.lifetimes import ensure_guard
from dsm_native._tasks.nodes.observer import Observer
from dsm_native._tasks.nodes.relay import start_relay
from dsm_native._tasks.scheduling.scheduler import Scheduler

if TYPE_CHECKING:
    from dsm_native._native.cluster.handle import Handle
    from dsm_native._tasks.nodes.supervisor import Supervisor
    from dsm_native._tasks.scheduling.nesting import Subtasks


def start_scheduler(
    handle: Handle, supervisor: Supervisor | None, subtasks: Subtasks | None, depth: int
) -> Scheduler:
    """Create and start a scheduler.

    Args:
        handle: The cluster.
        supervisor: The supervisor of the nodes, if this process is the owner.
        subtasks: The node's subtask state. It is ignored in a forked child of the node.
        depth: The number of tasks that enclose this process.
    """
    if subtasks is not None and subtasks.pid != os.getpid():
        subtasks = None
    if supervisor is None and subtasks is None:
        start_relay(handle)
        if detached(handle.name):
            ensure_guard(handle, starts=True)
    scheduler = Scheduler(handle, supervisor or Observer(handle), subtasks, depth)
    scheduler.start()
    return scheduler
