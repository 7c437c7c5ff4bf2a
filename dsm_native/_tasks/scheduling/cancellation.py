"""Cancel abandoned tasks without affecting other tasks.

A task that has not started never starts. A running task receives a KeyboardInterrupt, and its
process is killed half a second later, which uses up no other task's retries. The next call can
therefore start immediately. The thread that abandons a task has often been interrupted and may be
interrupted again, so it only records the request. The collector thread, which receives no signals,
performs the cancellation. After `interrupt()` without `force`, the process is not killed.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import signal_node
from dsm_native._native.tasks.worker_channel import MapResults, Task, WorkerChannel
from dsm_native._tasks.nodes.task_errors import interrupted, name_of_task
from dsm_native._tasks.scheduling.backlog import Backlog
from dsm_native.exceptions import NodeLostError

GRACE_S = 0.5  # between the interrupt and the kill
RETRY_INTERVAL_S = 0.0005  # between attempts to complete a future that another thread has locked


class Cancellation:
    """Abandoned futures and maps. Any thread may call `add`, which does not block."""

    def __init__(self, handle: Handle, channels: list[WorkerChannel], backlog: Backlog) -> None:
        self._handle, self._channels, self._backlog = handle, channels, backlog
        self._abandoned: deque[tuple[Any, bool]] = deque()

    def add(self, receiver: Any, force: bool = True) -> None:
        """Mark a future or map as abandoned. Without `force`, no process is killed for it."""
        self._abandoned.append((receiver, force))

    def cancel_abandoned(self) -> None:
        """End the tasks of all abandoned futures and maps. Runs on the collector thread."""
        while self._abandoned:
            requests = [self._abandoned.popleft() for _ in range(len(self._abandoned))]
            receivers = {receiver for receiver, _ in requests}
            forced = {receiver for receiver, force in requests if force}
            for receiver in receivers:
                if isinstance(receiver, MapResults):
                    receiver.stop(KeyboardInterrupt("the map was interrupted by its caller"))
            handled: set[Task] = set()
            while tasks := [task for task in self._tasks_of(receivers) if task not in handled]:
                handled.update(tasks)
                # Running tasks come last. An interrupted node starts its next task at once.
                for task in sorted(tasks, key=self._has_started):
                    self._end(task, GRACE_S if task.receiver in forced else math.inf)

    def _has_started(self, task: Task) -> bool:
        return self._channels[task.channel].has_started(task)

    def _end(self, task: Task, grace_s: float) -> None:
        self._channels[task.channel].cut_short(task)
        receiver, function = task.receiver, task.function
        if receiver is None or function is None:
            return  # answered or withdrawn since it was listed
        error = interrupted(task.index, name_of_task(receiver, function))
        channel = self._channels[task.channel]
        if channel.withdraw(task):
            self._backlog.blocked.pop(task, None)
            self._complete(receiver, task, error)
        elif channel.disown(task, grace_s):
            with contextlib.suppress(NodeLostError):
                signal_node(self._handle, task.channel, "interrupt")
        # Otherwise it has just returned, or it runs in a thread or a deputy.
        elif isinstance(receiver, MapResults):
            receiver.give_up(task, error)
        elif not task.kind:
            task.receiver = None
            self._complete(receiver, task, error)

    def cancel(self, map_results: MapResults, error: BaseException) -> None:
        """Cancel the unstarted tasks of a map that may still be read. Running tasks continue."""
        map_results.stop(error)
        for task in self._tasks_of({map_results}):
            self._channels[task.channel].cut_short(task)
            map_results.withdraw(self._channels[task.channel], task, error)

    def _complete(self, receiver: Any, task: Task, error: BaseException) -> None:
        while not receiver._complete(task.end(error)):
            time.sleep(RETRY_INTERVAL_S)

    def _tasks_of(self, receivers: set[Any]) -> list[Task]:
        # Other threads send and requeue tasks meanwhile. The queues are read before and after the
        # channels, so that a task is listed whichever way it moves.
        queued = self._backlog.queued()
        in_flight = [task for channel in self._channels for task in channel.tasks_in_flight()]
        tasks = dict.fromkeys([*queued, *self._backlog.queued(), *in_flight])
        return [task for task in tasks if task.receiver in receivers]
