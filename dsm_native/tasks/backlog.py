"""Tasks that no node has: one queue for any, one of tasks of tasks, one per node that is asked for.

Each change is a single call on a deque, which no other thread and no interrupt sees half done. Any
thread queues; who hands out takes from the queues (`WorkerChannel.offer`).
"""

from __future__ import annotations

import contextlib
from collections import deque

from dsm_native._native.worker_channel import Task


class Backlog:
    """The queues. `gone` has the ids of nodes that are being removed, or are no more."""

    def __init__(self) -> None:
        self.gone: set[int] = set()
        self.common: deque[Task] = deque()
        self._nested: dict[int, deque[Task]] = {}  # tasks of tasks, by depth
        self.bound: list[deque[Task]] = []  # by node id

    def __bool__(self) -> bool:
        return bool(self.common or any(self.bound) or (self._nested and self.nested()))

    @property
    def has_nested(self) -> bool:
        """Whether there ever were tasks of tasks."""
        return bool(self._nested)

    def nested(self) -> deque[Task]:
        """The tasks of tasks that stand deepest: for these others wait first. Perhaps none."""
        for depth in sorted(self._nested, reverse=True):
            if self._nested[depth]:
                return self._nested[depth]
        return deque()

    def _queue_of(self, task: Task) -> deque[Task]:
        if task.node >= 0:
            if task.node < len(self.bound) and task.node not in self.gone:
                return self.bound[task.node]
            task.node = -1  # its node has been removed: it runs on any other
        if task.depth:
            return self._nested.setdefault(task.depth, deque())
        return self.common

    def add(self, task: Task) -> None:
        """Queues a task that is new."""
        self._queue_of(task).append(task)

    def put_back(self, task: Task) -> None:
        """Queues a task that a node had, before all others of its kind."""
        self._queue_of(task).appendleft(task)

    def take_bound(self, node: int) -> list[Task]:
        """Empties the queue of what is to run on that node."""
        return _emptied(self.bound[node])

    def take_free(self) -> list[Task]:
        """Empties the queues of what may run on any node."""
        tasks = _emptied(self.common)
        while nested := self.nested():
            tasks += _emptied(nested)
        return tasks

    def queues(self) -> list[deque[Task]]:
        """Return all queues."""
        return [self.common, *self._nested.values(), *self.bound]

    def queued(self) -> list[Task]:
        """What is in the queues."""
        return [task for queue in self.queues() for task in [*queue]]

    def take_all(self) -> list[Task]:
        """Empties all queues."""
        tasks = self.take_free()
        for node in range(len(self.bound)):
            tasks += self.take_bound(node)
        return tasks


def _emptied(queued: deque[Task]) -> list[Task]:
    """All that was in the deque, which others may empty or fill meanwhile."""
    taken = []
    with contextlib.suppress(IndexError):  # another thread may take the last one
        while queued:
            taken.append(queued.popleft())
    return taken
