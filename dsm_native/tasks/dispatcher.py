"""Assigns queued tasks to nodes.

Each node has a short window of outstanding tasks that keeps it busy. When a node is idle, tasks
that another node has not started move to it, and so do the items of a batch. Other processes send
tasks to the same nodes, and the dispatcher sees only whether those keep a node busy.
"""

from __future__ import annotations

from collections import deque

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.nodes import worker_table
from dsm_native._native.tasks.completion import complete_task
from dsm_native._native.tasks.payload import Tally
from dsm_native._native.tasks.task_lock import guard_class
from dsm_native._native.tasks.worker_channel import Task, Wakeup, WorkerChannel
from dsm_native.exceptions import DSMError
from dsm_native.tasks.backlog import Backlog
from dsm_native.tasks.task_payloads import STORED_BYTES_MAX, store_deferred

LARGE_WINDOW = 256
SMALL_WINDOW = 2  # tasks that a node gets whatever their size


@guard_class
class Dispatcher:
    """Sends queued tasks to nodes. `own` is the node that this process runs, or -1.

    Any thread may call it, and an interrupt may occur between any two calls to a channel.
    """

    def __init__(
        self,
        channels: list[WorkerChannel],
        backlog: Backlog,
        wakeup: Wakeup,
        own: int,
        stored: Tally,
    ) -> None:
        self._channels, self._backlog, self._wakeup, self._own = channels, backlog, wakeup, own
        self._stored = stored
        self._epoch = 0  # of the node table at the last update

    def follow(self, handle: Handle) -> None:
        """Update the channels after any process has added or removed nodes."""
        epoch = handle.epoch
        if epoch == self._epoch:
            return
        table, gone = worker_table(handle), self._backlog.gone
        id_count = max(table, default=-1) + 1
        while len(self._channels) < min(id_count, handle.worker_count):
            self._backlog.bound.append(deque())
            self._channels.append(WorkerChannel(handle, len(self._channels)))
            self._wakeup.nodes = len(self._channels)
        for channel in self._channels:
            if table.get(channel.node, ("",))[0] == "up":
                gone.discard(channel.node)
            elif channel.node not in gone:
                gone.add(channel.node)
                self._release(channel)
        if len(self._channels) >= id_count:  # else a segment is not mapped yet; retry later
            self._epoch = epoch

    def _release(self, channel: WorkerChannel) -> None:
        """Requeue the unstarted tasks of a node that is being removed."""
        for task in [*channel.tasks_in_flight(), *self._backlog.bound[channel.node]]:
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
        """Send one queued task to each idle node, and then fill the windows."""
        common, bound = self._backlog.common, self._backlog.bound
        serving = self._serving()
        if self._backlog.lanes:
            self._backlog.advance_lanes([channel.node for channel in serving])
        if self._backlog.has_nested:
            self._feed_nested(serving)
        if common and self._wakeup.others():
            for channel in serving:
                if common and not channel.in_flight and channel.idle():
                    self._offer(channel, common, 1)
        for channel in serving:
            if bound[channel.node]:
                _offer_nested(channel, bound[channel.node])
                self._offer(channel, bound[channel.node], LARGE_WINDOW)
        if not common:
            return
        unblocked = _unblocked(serving)
        for limit in (1, LARGE_WINDOW):
            for channel in unblocked:
                if common:
                    self._offer(channel, common, limit)

    def _offer(self, channel: WorkerChannel, queue: deque[Task], limit: int) -> None:
        """Send tasks, and store their deferred buffers as far as the byte limit allows."""
        while (task := channel.offer(queue, limit)) is not None:
            is_full = channel.in_flight >= SMALL_WINDOW and self._stored.bytes >= STORED_BYTES_MAX
            if is_full or not _store_buffers(task):
                break

    def is_backlogged(self) -> bool:
        """Return whether the unfinished tasks suffice to keep all nodes busy."""
        queued = sum(map(len, self._backlog.queues()))
        sent = sum(channel.in_flight for channel in self._channels)
        return queued + sent >= SMALL_WINDOW * len(self._channels)

    def _feed_nested(self, serving: list[WorkerChannel]) -> None:
        """Send nested tasks to nodes that can start them immediately.

        Those are the idle or waiting nodes, and this node, whose submitting task will wait.
        """
        ready = [channel for channel in serving if channel.node == self._own or channel.idle()]
        for channel in sorted(ready or serving, key=self._order):
            if nested := self._backlog.nested():
                _offer_nested(channel, nested)

    def _order(self, channel: WorkerChannel) -> tuple[int, bool]:
        return channel.in_flight, channel.node == self._own

    def balance(self) -> None:
        """Move unstarted tasks, or else the unstarted end of a batch, to idle nodes."""
        for channel in self._channels:
            if channel.in_flight > 1 or channel.batches:
                break
        else:
            return  # the usual case for single tasks, whose latency the code below would add to
        serving = self._serving()
        if self._backlog.common or all(channel.in_flight for channel in _unblocked(serving)):
            return
        fullest = max(serving, key=lambda channel: channel.in_flight)
        if fullest.in_flight > 1:
            fullest.reclaim((fullest.in_flight + 1) // 2, self._backlog.common)
        if self._backlog.common or self._share_batch(serving):
            self.feed()

    def _share_batch(self, serving: list[WorkerChannel]) -> bool:
        """Requeue part of a running batch for an idle node. Return whether there was one."""
        others = self._own >= 0 or self._wakeup.others()
        for rank, channel in enumerate(serving):
            if not channel.in_flight and (not others or channel.idle()):
                return any(busy.share(rank) for busy in self._channels if busy.batches)
        return False

    def relieve(self) -> None:
        """Requeue tasks that are stuck on a busy node.

        The node may be running another process's tasks, or may have become busy after a nested task
        was sent to it.
        """
        if not any(channel.in_flight for channel in self._channels):
            return
        if any(channel.idle() and not channel.in_flight for channel in self._serving()):
            blocked = [channel for channel in self._channels if not channel.idle()]
        elif self._own >= 0:
            blocked = [channel for channel in self._channels if channel.node != self._own]
        else:
            return
        reclaimed: deque[Task] = deque()
        try:
            for channel in blocked:
                channel.reclaim(LARGE_WINDOW, reclaimed)
        finally:
            for task in reversed(reclaimed):
                self._backlog.put_back(task)
        if reclaimed:
            self.feed()


def _offer_nested(channel: WorkerChannel, queue: deque[Task]) -> None:
    while (task := channel.offer_nested(queue)) is not None and _store_buffers(task):
        pass


def _store_buffers(task: Task) -> bool:
    """Store a queued task's deferred buffers, or fail the task. Return False to retry later."""
    body, held = task.body, task.payloads
    if held is not None:  # otherwise another thread has cancelled the task
        try:
            task.replace_body(body, store_deferred(body, task.codec, held))
        except DSMError as error:
            return complete_task(task.end(error.with_traceback(None)))
    return True


def _unblocked(channels: list[WorkerChannel]) -> list[WorkerChannel]:
    """Exclude nodes that are still in the task that caused a reclaim, unless all of them are.

    That task may be long, and the reclaimed tasks must not return to its node repeatedly.
    """
    return [channel for channel in channels if not channel.is_on_same_task()] or channels
