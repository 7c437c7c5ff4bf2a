"""Holds back tasks that have futures as arguments, until those futures are done.

Such a task is in the backlog's `blocked` set, where it uses no node and no thread. The thread that
receives the last result moves it to a queue. That thread runs no user code, because the results
stay encoded (inputs.py). A future of another kind is encoded in its own callback.

As in the scheduler, every step may be interrupted, repeated or run by two threads at once. The
first value for an input wins, and a task leaves `Dependent.unsent` in a single call.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.tasks.completion import complete_task
from dsm_native._native.tasks.mailbox import ENDED, PICKLE, PLAIN, RESULT, plain
from dsm_native._native.tasks.task_lock import guarded
from dsm_native._native.tasks.worker_channel import Lane, Task
from dsm_native._tasks.scheduling.backlog import Backlog
from dsm_native._tasks.scheduling.cancellation import RETRY_INTERVAL_S
from dsm_native._tasks.scheduling.future import FailedInput, TaskFuture
from dsm_native._tasks.scheduling.inputs import Input, Sources, join_call
from dsm_native._tasks.scheduling.payloads import STORED
from dsm_native._tasks.scheduling.task_payloads import TaskPayloads, store_deferred
from dsm_native.exceptions import DSMError


def encode_others(
    payloads: TaskPayloads, args: tuple[Any, ...], kwargs: dict[str, Any], read_only: bool
) -> tuple[Any, int, Any]:
    """Encode the arguments that `take_futures` has returned, as the body of a `Dependent`."""
    if not all(map(partial(plain, payloads._handle), (*args, *kwargs.values()))):
        return payloads.encode_call(args, kwargs)  # also if there is a session to send
    if len(args) == 1 and not kwargs and not read_only:
        return None, PLAIN, None
    return (args, kwargs), PLAIN, None  # immutable values need no snapshot


class Dependent:
    """A blocked task and the inputs that have arrived.

    The task's body has the other arguments. It is None if one future is the only argument.
    """

    def __init__(self, task: Task, sources: Sources, lane: Lane | None, read_only: bool) -> None:
        self.task, self.lane, self.read_only = task, lane, read_only
        self.unsent = deque((task,))
        # Futures are known by id, so that a result which the program has dropped can be freed.
        self.positions = {id(source): positions for source, positions in sources.items()}
        self.inputs: dict[int, Input] = {}
        self.bodies: list[tuple[Any, int, Any]] = []  # the first one is used


class Dependencies:
    """The blocked tasks of one scheduler. `wake` makes its collector run a round."""

    def __init__(self, payloads: TaskPayloads, backlog: Backlog, wake: Callable[[], None]) -> None:
        self._payloads, self._backlog, self._wake = payloads, backlog, wake
        self.finished: deque[tuple[TaskFuture[Any], Task | None, Input | None]] = deque()

    def add(self, dependent: Dependent, sources: Sources) -> None:
        """Block a task until its futures are done. Runs in the submitting thread."""
        scheduler = dependent.task.receiver._scheduler
        self._backlog.blocked[dependent.task] = None
        for source in sources:
            if type(source) is not TaskFuture or source._scheduler is not scheduler:
                if type(source) is TaskFuture and not source.done():
                    source._scheduler.check_process()
                source.add_done_callback(partial(self._supply_from_callback, [dependent]))
                continue
            if not source.done():
                vars(source).setdefault("_dependents", []).append(dependent)
            if source.done():  # it may have finished without seeing this task
                shared, unread = source._shared, source._unread
                if unread is None:
                    self._supply_value(dependent, source)
                else:
                    self._supply_outcome(dependent, source, unread, shared)

    def report(self, future: TaskFuture[Any], task: Task | None, shared: Input | None) -> None:
        """Record that a future with dependents is done. `task` is None if it was cancelled."""
        self.finished.append((future, task, shared))
        if task is None or task.kind == ENDED:  # no reply has arrived, so no thread is receiving
            self._wake()

    def advance(self) -> None:
        """Pass each recorded outcome to its dependents. A failure spreads without recursion."""
        while self.finished:
            try:
                entry = self.finished[0]
            except IndexError:  # another thread was faster
                return
            future, task, shared = entry
            assert future._dependents is not None
            for dependent in future._dependents[:]:
                if task is None:
                    self._fail(dependent, None)
                else:
                    self._supply_outcome(dependent, future, task, shared)
            future._dependents.clear()
            with contextlib.suppress(ValueError):
                self.finished.remove(entry)

    def _supply_outcome(
        self, dependent: Dependent, source: TaskFuture[Any], task: Task, shared: Input | None
    ) -> None:
        if task.kind != RESULT:
            self._fail(dependent, task.outcome if task.kind == ENDED else FailedInput(source))
            return
        codec = task.outcome_codec if task.outcome_codec >= PICKLE else PLAIN
        try:
            if shared is None and codec in STORED:
                shared = Input(*self._payloads.store_again(codec, *task.outcome))
            self._supply(dependent, source, shared or Input(task.outcome, codec))
        except DSMError as error:
            self._fail(dependent, error.with_traceback(None))

    def _supply_value(self, dependent: Dependent, source: Future[Any]) -> None:
        """Encode the result of a finished future. This may run user code."""
        try:
            if (failure := source.exception()) is not None:
                self._fail(dependent, failure)
            elif dependent.task.receiver is not None:
                payload, codec, held = self._payloads.encode(source.result())
                value = Input(store_deferred(payload, codec, held), codec, held)
                self._supply(dependent, source, value)
        except CancelledError:
            self._fail(dependent, None)
        except Exception as error:
            self._fail(dependent, error)

    def _supply_from_callback(self, waiting: list[Dependent], source: Future[Any]) -> None:
        dependent = waiting.pop()  # a future retains its callbacks, but must not retain the inputs
        future = dependent.task.receiver
        if future is not None and not future._scheduler.foreign:
            try:
                self._supply_value(dependent, source)
            except BaseException as error:  # no other thread would end the task
                self._fail(dependent, error)
                raise
            self._wake()

    @guarded
    def _supply(self, dependent: Dependent, source: Future[Any], value: Input) -> None:
        task, inputs = dependent.task, dependent.inputs
        inputs.setdefault(id(source), value)
        if len(inputs) < len(dependent.positions):
            return
        call, codec, held = task.body, task.codec, task.payloads
        if task.receiver is not None and not dependent.bodies:
            if call is None:
                dependent.bodies.append(inputs[id(source)])
            else:
                arguments = Input(store_deferred(call, codec, held), codec)
                parts = [(inputs[key], places) for key, places in dependent.positions.items()]
                body, codec, own = join_call(self._payloads, arguments, parts, dependent.read_only)
                dependent.bodies.append((body, codec, (own, held, parts)))
        if task.receiver is not None and dependent.unsent:
            task.body, task.codec, task.payloads = dependent.bodies[0]
            self._backlog.move(dependent.unsent, task, dependent.lane)
        self._backlog.blocked.pop(task, None)

    def _fail(self, dependent: Dependent, failure: Any) -> None:
        """End a blocked task with the failure of an input, or cancel it if that is None."""
        task = dependent.task
        future = task.receiver
        if future is not None and dependent.unsent:
            if not task.kind:  # the first failure counts
                future._is_interrupted |= failure is None
                task.end(failure)
            while not complete_task(task):
                time.sleep(RETRY_INTERVAL_S)
            dependent.inputs = {}
        self._backlog.blocked.pop(task, None)
