"""Assigns queued tasks to nodes.

Each node has a short window of outstanding tasks that keeps it busy. When a node is idle, tasks
that another node has not started move to it. Other processes send tasks to the same nodes, and the
dispatcher sees only whether those keep a node busy.
"""

from __future__ import annotations

from collections import deque

from dsm_native._native.handle import Handle
from dsm_native._native.nodes import node_table
from dsm_native._native.worker_channel import Task, Wakeup, WorkerChannel
from dsm_native.tasks.backlog import Backlog

LARGE_WINDOW = 256


class Dispatcher:
    """Sends what is queued. `own`: the node of which this process is, or -1.

    Any thread may call it, and an interrupt may come between any two calls of a channel.
    """

    def __init__(
        self, channels: list[WorkerChannel], backlog: Backlog, wakeup: Wakeup, own: int
    ) -> None:
        self._channels, self._backlog, self._wakeup, self._own = channels, backlog, wakeup, own
        self._epoch = 0  # of the node table as it was last followed

    def follow(self, handle: Handle) -> None:
        """Takes up nodes that were added and gives up those that are removed, by whomever."""
        epoch = handle.epoch
        if epoch == self._epoch:
            return
        table, gone = node_table(handle), self._backlog.gone
        there = max(table, default=-1) + 1
        while len(self._channels) < min(there, handle.node_count):
            self._backlog.bound.append(deque())
            self._channels.append(WorkerChannel(handle, len(self._channels)))
            self._wakeup.nodes = len(self._channels)
        for channel in self._channels:
            if table.get(channel.node, ("",))[0] == "up":
                gone.discard(channel.node)
            elif channel.node not in gone:
                gone.add(channel.node)
                self._release(channel)
        if len(self._channels) >= there:  # otherwise we could not map one yet, and look again
            self._epoch = epoch

    def _release(self, channel: WorkerChannel) -> None:
        """What a node that is removed has not begun runs elsewhere."""
        for task in [*channel.under_way(), *self._backlog.bound[channel.node]]:
            task.node = -1
        self._backlog.common.extend(self._backlog.take_bound(channel.node))
        channel.reclaim(1 << 30, self._backlog.common)
        self.feed()

    def _serving(self) -> list[WorkerChannel]:
        gone = self._backlog.gone
        return [
            channel
            for channel in self._channels
            if channel.incarnation and channel.node not in gone
        ]

    def feed(self) -> None:
        """Sends queued tasks: first one to each idle node, then up to the windows."""
        common, bound = self._backlog.common, self._backlog.bound
        serving = self._serving()
        if self._backlog.lanes:
            self._backlog.advance_lanes([channel.node for channel in serving])
        if self._backlog.has_nested:
            self._feed_nested(serving)
        if common and self._wakeup.others():
            for channel in serving:
                if common and not channel.in_flight and channel.idle():
                    channel.offer(common, 1)
        for channel in serving:
            if bound[channel.node]:
                channel.offer_nested(bound[channel.node])
                channel.offer(bound[channel.node], LARGE_WINDOW)
        if not common:
            return
        moving = _moving(serving)
        for limit in (1, LARGE_WINDOW):
            for channel in moving:
                if common:
                    channel.offer(common, limit)

    def _feed_nested(self, serving: list[WorkerChannel]) -> None:
        """Tasks of tasks go where they begin at once: to nodes that are idle or wait, and to our
        own, where the task that asks for them will wait."""
        ready = [channel for channel in serving if channel.node == self._own or channel.idle()]
        for channel in sorted(ready or serving, key=self._order):
            if nested := self._backlog.nested():
                channel.offer_nested(nested)

    def _order(self, channel: WorkerChannel) -> tuple[int, bool]:
        return channel.in_flight, channel.node == self._own

    def balance(self) -> None:
        """Takes back for idle nodes what others have not begun."""
        for channel in self._channels:
            if channel.in_flight > 1:
                break
        else:
            return  # as after each single task, whose round trip pays for all below
        serving = self._serving()
        if self._backlog.common or all(channel.in_flight for channel in _moving(serving)):
            return
        fullest = max(serving, key=lambda channel: channel.in_flight)
        if fullest.in_flight > 1:
            fullest.reclaim((fullest.in_flight + 1) // 2, self._backlog.common)
            self.feed()

    def relieve(self) -> None:
        """The same where tasks of other processes hold ours up, or where a node was idle when a
        task of a task went there, and is not any more."""
        if not any(channel.in_flight for channel in self._channels):
            return
        if any(channel.idle() and not channel.in_flight for channel in self._serving()):
            held_up = [channel for channel in self._channels if not channel.idle()]
        elif self._own >= 0:
            held_up = [channel for channel in self._channels if channel.node != self._own]
        else:
            return
        taken: deque[Task] = deque()
        try:
            for channel in held_up:
                channel.reclaim(LARGE_WINDOW, taken)
        finally:
            for task in reversed(taken):
                self._backlog.put_back(task)
        if taken:
            self.feed()


def _moving(channels: list[WorkerChannel]) -> list[WorkerChannel]:
    """Without nodes that are still inside the task for which others were taken back from them: it
    may be long, and these are not to be sent there again and again."""
    return [channel for channel in channels if not channel.stands()] or channels
