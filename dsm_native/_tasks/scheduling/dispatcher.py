"""Assigns queued tasks to nodes.

Each node has a short window of outstanding tasks that keeps it busy. When a node is idle, tasks
that another node has not started move to it, and so do the items of a bundle. Other processes send
tasks to the same nodes, and the dispatcher sees only whether those keep a node busy.
"""

from __future__ import annotations

from collections import deque

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.nodes import worker_table
from dsm_native._native.tasks.completion import complete_task
from dsm_native._native.tasks.payload import Tally
from dsm_native._native.tasks.task_lock import guard_class
from dsm_native._native.tasks.worker_channel import (
    Task,
    Wakeup,
    WorkerChannel,
    feed_common,
    find_overloaded,
)
from dsm_native._tasks.scheduling.backlog import Backlog
from dsm_native._tasks.scheduling.placement import Placement
from dsm_native._tasks.scheduling.task_payloads import STORED_BYTES_MAX, store_deferred
from dsm_native.exceptions import DSMError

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
        is_deputy: bool,
    ) -> None:
        self._channels, self._backlog, self._wakeup, self._own = channels, backlog, wakeup, own
        self._stored, self._is_deputy = stored, is_deputy
        self._epoch = 0  # of the node table at the last update
        self._placement = Placement(channels, backlog)
        self._label = 0, 0

    def set_label(self, label: tuple[int, int]) -> None:
        """Prefer the nodes that suit this label. A node's subtasks go to any idle node."""
        self._label = label if self._own < 0 else (0, 0)
        for channel in self._channels:
            channel.program, channel.invocation = self._label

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
        has_own_node = table.get(self._own, ("",))[0] == "up"
        for channel in self._channels:
            channel.has_own_node = has_own_node and channel.node != self._own
            channel.is_killable = self._is_deputy
            channel.program, channel.invocation = self._label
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
        if feed_common(self._backlog, self._channels, self._wakeup):
            return
        bound = self._backlog.bound
        serving = self._serving()
        own, foreign = self._placement.split_nodes()
        if self._backlog.lanes:
            others = self._own >= 0 or self._wakeup.others()
            self._backlog.advance_lanes(serving, others, own if foreign else None)
        if self._backlog.has_nested:
            self._feed_nested(serving)
        for channel in serving:
            if bound[channel.node]:
                _offer_nested(channel, bound[channel.node])
                while (task := channel.offer(bound[channel.node], LARGE_WINDOW)) is not None:
                    if not self._store_within_limit(channel, task):
                        break
        if self._backlog.common:
            feed_common(self._backlog, self._channels, self._wakeup, self._store_within_limit)
            if not own:
                self._offer_one_each(foreign)

    def _offer_one_each(self, channels: list[WorkerChannel]) -> None:
        for channel in channels:
            while (task := channel.offer(self._backlog.common, 1)) and _store_buffers(task):
                pass

    def spread(self) -> bool:
        """Move tasks between own and foreign nodes. Return whether any node is foreign."""
        own, foreign = self._placement.split_nodes()
        if not foreign:
            return False
        count = self._placement.count_overdue(own)
        if any(one.incarnation and one.idle() and not one.in_flight for one in own):
            self._requeue(foreign, LARGE_WINDOW)
        elif due := [one for one in foreign if one.incarnation and not one.in_flight][:count]:
            if self._backlog.lanes:
                self._backlog.advance_lanes(self._serving(), True)
            for channel in own:
                if (missing := len(due) - len(self._backlog.common)) > 0:
                    channel.reclaim(missing, self._backlog.common)
                if not self._backlog.common and channel.bundles:
                    channel.share(due)
            self._offer_one_each(due)
            self.feed()
        return True

    def _store_within_limit(self, channel: WorkerChannel, task: Task) -> bool:
        """Store a task's deferred buffers if the byte limit allows. Return False to retry later."""
        is_full = channel.in_flight >= SMALL_WINDOW and self._stored.bytes >= STORED_BYTES_MAX
        return not is_full and _store_buffers(task)

    def is_backlogged(self) -> bool:
        """Return whether the unfinished tasks suffice to keep all nodes busy."""
        queued = sum(map(len, self._backlog.queues()))
        sent = sum(channel.in_flight for channel in self._channels)
        return queued + sent >= SMALL_WINDOW * len(self._channels)

    def _feed_nested(self, serving: list[WorkerChannel]) -> None:
        """Send nested tasks to nodes that can start them immediately.

        Those are the idle or waiting nodes, and this node, whose submitting task will wait.
        """
        ready = [
            channel
            for channel in serving
            if channel.node == self._own or (channel.idle() and not channel.declines())
        ]
        for channel in sorted(ready or serving, key=self._order):
            if nested := self._backlog.nested():
                _offer_nested(channel, nested)

    def _order(self, channel: WorkerChannel) -> tuple[int, bool]:
        return channel.in_flight, channel.node == self._own

    def balance(self) -> None:
        """Move unstarted tasks, or else the unstarted end of a bundle, to idle nodes."""
        fullest = find_overloaded(self._channels, self._backlog.gone)
        if fullest is None or self._backlog.common:
            return
        half = (fullest.in_flight + 1) // 2
        if fullest.in_flight > 1 and self._own < 0:
            fullest.reclaim(half, self._backlog.common)
        elif fullest.in_flight > 1 and any(map(_accepts_subtask, self._serving())):
            self._requeue([fullest], half)  # only `_feed_nested` wakes a waiting node
        if self._backlog.common or self._share_bundle(self._serving()):
            self.feed()

    def _share_bundle(self, serving: list[WorkerChannel]) -> bool:
        """Requeue part of a running bundle for an idle node. Return whether there was one."""
        others = self._own >= 0 or self._wakeup.others()
        idle = [one for one in serving if not one.in_flight and (not others or one.idle())]
        idle = [one for one in idle if not one.is_foreign()]
        return bool(idle) and any(busy.share(idle) for busy in self._channels if busy.bundles)

    def relieve(self) -> None:
        """Requeue tasks that are stuck on a busy node.

        The node may be running another process's tasks, or may have become busy after a nested task
        was sent to it.
        """
        if not any(channel.in_flight for channel in self._channels):
            return
        if free := [one for one in self._serving() if one.idle() and not one.in_flight]:
            blocked = [channel for channel in self._channels if not channel.idle()]
            if all(one.is_foreign() for one in free):  # see `spread`
                blocked = [channel for channel in blocked if channel.is_foreign()]
        elif self._own >= 0:
            blocked = [channel for channel in self._channels if channel.node != self._own]
        else:
            return
        self._requeue(blocked, LARGE_WINDOW)

    def _requeue(self, channels: list[WorkerChannel], most: int) -> None:
        reclaimed: deque[Task] = deque()
        try:
            for channel in channels:
                channel.reclaim(most, reclaimed)
        finally:
            for task in reversed(reclaimed):
                self._backlog.put_back(task)
        if reclaimed:
            self.feed()


def _accepts_subtask(channel: WorkerChannel) -> bool:
    return not channel.in_flight and channel.idle() and not channel.declines()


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
