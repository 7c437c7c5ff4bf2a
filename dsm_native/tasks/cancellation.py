"""Tasks that nobody wants any more: they end, and those of others go on.

What has not begun never will. What runs gets a KeyboardInterrupt, and half a second later its
process is killed, which costs no other task a try. So the next call begins at once, whatever was
interrupted. Who gives something up is often interrupted himself, and may be again: he only says so,
and the collector's thread does it, which no signal reaches.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from typing import Any

from dsm_native._native.handle import Handle
from dsm_native._native.members import signal_node
from dsm_native._native.worker_channel import MapResults, Task, WorkerChannel
from dsm_native.exceptions import NodeLostError
from dsm_native.nodes.ended import interrupted
from dsm_native.tasks.backlog import Backlog

GRACE_S = 0.5  # between the signal and the end of the process
BUSY_LOOK_S = 0.0005  # between two looks at a future that somebody looks at just now


class Cancellation:
    """Futures and maps for which nobody waits. `add` is for any thread, and does not block."""

    def __init__(self, handle: Handle, channels: list[WorkerChannel], backlog: Backlog) -> None:
        self._handle, self._channels, self._backlog = handle, channels, backlog
        self._abandoned: deque[Any] = deque()

    def add(self, receiver: Any) -> None:
        """Nobody waits for that future or map any more."""
        self._abandoned.append(receiver)

    def end_all(self) -> None:
        """Ends their tasks; for the collector's thread."""
        while self._abandoned:
            receivers = {self._abandoned.popleft() for _ in range(len(self._abandoned))}
            for task in self._of(receivers):
                receiver, function = task.receiver, task.function
                if receiver is None or function is None:
                    continue  # answered since we looked; who is withdrawn lets go of both, too
                error = interrupted(task.index, function)
                if self._channels[task.channel].withdraw(task):
                    self._complete(receiver, task, error)
                elif self._channels[task.channel].disown(task, GRACE_S):
                    with contextlib.suppress(NodeLostError):
                        signal_node(self._handle, task.channel, "interrupt")
                elif not task.kind:  # it runs beside another task, and is left alone
                    task.receiver = None
                    self._complete(receiver, task, error)

    def cancel(self, map_results: MapResults, error: BaseException) -> None:
        """Takes back what has not begun of a map that may still be read; the rest runs on."""
        for task in self._of({map_results}):
            if self._channels[task.channel].withdraw(task):
                self._complete(map_results, task, error)

    def _complete(self, receiver: Any, task: Task, error: BaseException) -> None:
        while not receiver.complete(task.end(error)):
            time.sleep(BUSY_LOOK_S)

    def _of(self, receivers: set[Any]) -> list[Task]:
        under_way = [task for channel in self._channels for task in channel.under_way()]
        return [
            task for task in [*self._backlog.queued(), *under_way] if task.receiver in receivers
        ]
