"""The future of one task: `concurrent.futures.Future`, filled by who hands out results.

What the task came to stays as it came, until somebody asks for it. He unpickles it, in his thread,
so that whatever the classes of users do then concerns him alone.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent import futures
from typing import TYPE_CHECKING, Any, TypeVar

from dsm_native._base.threads import guarded
from dsm_native._native.completion import Condition, complete, keep
from dsm_native._native.mailbox import RESULT
from dsm_native._native.parsing import optional_timeout
from dsm_native._native.worker_channel import Task
from dsm_native.tasks.callbacks import tellings

if TYPE_CHECKING:
    from dsm_native.tasks.executor import ClusterExecutor
    from dsm_native.tasks.scheduler import Scheduler

Result = TypeVar("Result")


class TaskFuture(futures.Future[Result]):
    """The future of one task. Waiting for it may take in the results of others as well.

    What the task came to is unpickled by the first who asks for it, in his thread. If that fails,
    it fails for him, and again for the next who asks.
    """

    def __init__(self, backend: Scheduler, pool: ClusterExecutor) -> None:
        # The base class's fields; its own constructor would make a condition only to drop it.
        self._condition = Condition()
        self._state = "PENDING"
        self._result = self._exception = None
        self._waiters = []
        self._done_callbacks: list[Callable[[futures.Future[Any]], object]] = []
        self._backend = backend
        self._pool = pool
        self._task: Task | None = None
        self._unread: Task | None = None

    def __repr__(self) -> str:
        unread = self._unread  # of which the base class knows nothing
        if unread is None:
            return super().__repr__()
        what = "a result" if unread.kind == RESULT else "an exception"
        return f"<{type(self).__name__} at {id(self):#x} state=finished, {what} not read yet>"

    def complete(self, task: Task) -> bool:
        """Takes the answered task; for the scheduler. Again is harmless, if it is interrupted.

        False if somebody is just looking at this future.
        """
        if self._waiters:
            tellings.begin()
        if not complete(self, task, tellings.calls, self._pool.calls.calls):
            return False
        self._task = None
        self._pool._futures.discard(self)
        return True

    def cancel(self) -> bool:
        """Cancels the task if no node has begun it."""
        task = self._task
        if not self.done():
            if task is None or not self._backend.withdraw(task):
                return False
            self._task = None
            self._pool._futures.discard(self)
        cancelled = super().cancel()
        if cancelled and self._state == "CANCELLED":
            self.set_running_or_notify_cancel()
        return cancelled

    def running(self) -> bool:
        """Whether a node has begun the task and it is not done."""
        task = self._task
        return not self.done() and task is not None and self._backend.running(task)

    def add_done_callback(self, fn: Callable[[futures.Future[Any]], object]) -> None:
        """Has fn(self) called when the task is done, by a thread of the executor's; now if it is.

        The call may wait for other tasks. What it raises is told by `sys.unraisablehook`.
        """
        self._pool.calls.begin()
        super().add_done_callback(fn)

    def call_back(self) -> None:
        """Makes the calls of add_done_callback; for `complete`."""
        for call in self._done_callbacks:
            guarded(call, self)

    def _await(self, timeout: float | None) -> None:
        if not self.done():
            sleepers = self._condition._waiters  # type: ignore[attr-defined]
            try:
                if not self._backend.wait_until(self.done, optional_timeout(timeout), sleepers):
                    raise TimeoutError
            except KeyboardInterrupt:
                self._backend.abandon(self)
                raise

    def _read(self) -> None:
        unread = self._unread
        if unread is not None:
            keep(self, unread, *self._pool.read(unread))

    def result(self, timeout: float | None = None) -> Result:
        """The task's result. TimeoutError, CancelledError, or what the task raised.

        Ctrl-C while it waits ends the task, too; a time-out does not.
        """
        try:
            self._await(timeout)
            self._read()
            if isinstance(self._exception, BaseException):
                raise self._exception.with_traceback(None)  # where it was raised is in its cause
            return super().result()
        finally:
            del self  # or the exception's traceback would refer to who refers to the exception

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """What the task raised, or None."""
        self._await(timeout)
        try:
            self._read()
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # so result() does not return either
            return error
        return super().exception()
