"""Keeps a program's tasks away from the nodes of other programs, which would restart for them.

A node is *foreign* if it shows another program with another invocation (nodes/tenancy.py). All
others are *own*, including one that restarts for this program. `feed_common` uses only own nodes.
A foreign node gets one task if there is no own node, or if tasks have waited for a while.
"""

from __future__ import annotations

import math
from itertools import islice

from dsm_native._native import steady_time as time
from dsm_native._native.tasks.worker_channel import WorkerChannel
from dsm_native._tasks.scheduling.backlog import Backlog

PATIENCE_S = 0.25
START_PATIENCE_S = 5.0  # for tasks that the starting nodes will take


class Placement:
    """Decides when the tasks of one scheduler spread to foreign nodes."""

    def __init__(self, channels: list[WorkerChannel], backlog: Backlog) -> None:
        self._channels, self._backlog = channels, backlog
        self._waiting_since = math.inf

    def split_nodes(self) -> tuple[list[WorkerChannel], list[WorkerChannel]]:
        """Return the own and the foreign nodes, each with the idle ones first."""
        nodes: tuple[list[WorkerChannel], list[WorkerChannel]] = [], []
        for channel in sorted(self._channels, key=lambda one: not one.idle()):
            if channel.node not in self._backlog.gone:
                nodes[channel.is_foreign()].append(channel)
        return nodes

    def count_overdue(self, own: list[WorkerChannel]) -> int:
        """Return how many foreign nodes are due. The collector calls this in each round."""
        busy = [one for one in own if one.incarnation and not one.idle()]
        waiting = sum(one.count_waiting() for one in busy)
        waiting += sum(task.count for task in [*islice(self._backlog.common, len(self._channels))])
        starting, now = sum(not one.incarnation for one in own), time.monotonic()
        self._waiting_since = min(self._waiting_since, now) if waiting else math.inf
        if now < self._waiting_since + (PATIENCE_S if waiting > starting else START_PATIENCE_S):
            return 0
        self._waiting_since = math.inf
        return max(1, waiting - starting)
