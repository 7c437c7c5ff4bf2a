"""The queues of tasks that have not been sent to a node.

There is one queue for any node, one per nesting depth, one per node and one per lane. Each change
is a single call on a deque, so no thread or interrupt sees it half done. Any thread may add tasks,
and `WorkerChannel.offer` removes them.
"""

from __future__ import annotations

import contextlib
from collections import deque

from dsm_native._native.tasks.task_lock import guard_class
from dsm_native._native.tasks.worker_channel import Lane, Task, WorkerChannel


@guard_class
class Backlog:
    """The queues of unsent tasks. `gone` holds the ids of removed and departing nodes."""

    def __init__(self) -> None:
        self.gone: set[int] = set()
        self.common: deque[Task] = deque()
        self._nested: dict[int, deque[Task]] = {}  # nested tasks, by depth
        self.bound: list[deque[Task]] = []  # by node id
        self.lanes: dict[Lane, None] = {}  # the lanes that may have unfinished tasks
        self.blocked: dict[Task, None] = {}  # tasks that wait for futures (dependencies.py)

    def __bool__(self) -> bool:
        return bool(
            self.common or any(self.bound) or self.lanes or (self._nested and self.nested())
        )

    @property
    def has_nested(self) -> bool:
        """Whether a nested task was ever queued."""
        return bool(self._nested)

    def nested(self) -> deque[Task]:
        """Return the deepest nonempty queue of nested tasks, or an empty queue."""
        for depth in sorted(self._nested, reverse=True):
            if self._nested[depth]:
                return self._nested[depth]
        return deque()

    def _queue_of(self, task: Task) -> deque[Task]:
        if task.node >= 0:
            if task.node < len(self.bound) and task.node not in self.gone:
                return self.bound[task.node]
            task.node = -1  # its node was removed, so any node may run it
        if task.depth:
            return self._nested.setdefault(task.depth, deque())
        return self.common

    def add(self, task: Task) -> None:
        """Queue a new task."""
        queue = self.common if task.node < 0 and not task.depth else self._queue_of(task)
        queue.append(task)

    def add_to_lane(self, lane: Lane, task: Task) -> None:
        """Queue a new task behind the others of its lane."""
        self.lanes[lane] = None  # first, in case of an interrupt
        lane.waiting.append(task)
        self.lanes[lane] = None  # again, because another thread may have found the lane empty

    def move(self, source: deque[Task], task: Task, lane: Lane | None) -> None:
        """Queue the task that `source` holds, unless another thread has taken it from there."""
        queue = self._queue_of(task) if lane is None else lane.waiting
        with contextlib.suppress(IndexError):
            if lane is not None:
                self.lanes[lane] = None
            queue.extend(map(deque.popleft, [source]))  # a single call, which no interrupt splits
            if lane is not None:
                self.lanes[lane] = None

    def advance_lanes(
        self, serving: list[WorkerChannel], others: bool, own: list[WorkerChannel] | None = None
    ) -> None:
        """Bind the tasks that their lanes admit to nodes. See `Lane.advance`.

        A lane uses only the nodes of `own` if those are enough.
        """
        for lane in list(self.lanes):
            nodes = serving
            if own is not None:
                nodes = [one for one in own if one.incarnation]
                if len(own) < lane.width:
                    nodes += [one for one in serving if one not in own]
            if not lane.advance(nodes, self.bound, others):
                self.lanes.pop(lane, None)
                if lane.advance(nodes, self.bound, others):  # another thread has added a task
                    self.lanes[lane] = None

    def put_back(self, task: Task) -> None:
        """Put a task that came back from a node at the front of its queue."""
        self._queue_of(task).appendleft(task)

    def take_bound(self, node: int) -> list[Task]:
        """Remove and return the tasks that are bound to the node."""
        return _drain(self.bound[node])

    def take_free(self) -> list[Task]:
        """Remove and return the tasks that may run on any node."""
        tasks = _drain(self.common)
        for lane in list(self.lanes):
            tasks += _drain(lane.waiting)
        while nested := self.nested():
            tasks += _drain(nested)
        return tasks

    def queues(self) -> list[deque[Task]]:
        """Return all queues."""
        lanes = [lane.waiting for lane in list(self.lanes)]
        return [self.common, *self._nested.values(), *self.bound, *lanes]

    def queued(self) -> list[Task]:
        """Return all blocked and queued tasks."""
        return [task for queue in [self.blocked, *self.queues()] for task in [*queue]]

    def take_all(self) -> list[Task]:
        """Remove and return all tasks."""
        tasks = [*self.blocked]
        for task in tasks:
            self.blocked.pop(task, None)
        tasks += self.take_free()
        for node in range(len(self.bound)):
            tasks += self.take_bound(node)
        return tasks


def _drain(queued: deque[Task]) -> list[Task]:
    """Remove and return the tasks of a deque that other threads may change concurrently."""
    taken = []
    with contextlib.suppress(IndexError):  # another thread may take the last one
        while queued:
            taken.append(queued.popleft())
    return taken
