"""The base of all futures, and the future of a task, which the receiving thread completes.

The outcome stays serialized until a caller asks for it. That caller's thread unpickles it, so user
code that runs during unpickling affects no other thread. A large result that other tasks wait for
stays in shared memory until then.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent import futures
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, TypeVar

from dsm_native._base.threads import guarded, is_in_event_loop
from dsm_native._base.validation import check_flag
from dsm_native._native.parsing import Duration, optional_timeout
from dsm_native._native.tasks import task_lock
from dsm_native._native.tasks.completion import Condition, call_holding, complete, keep
from dsm_native._native.tasks.mailbox import RESULT
from dsm_native._native.tasks.worker_channel import DISOWNED, Task
from dsm_native._tasks.scheduling.callbacks import Calls, notifications
from dsm_native._tasks.scheduling.inputs import Input
from dsm_native._tasks.scheduling.outcomes import snapshot_of
from dsm_native._tasks.scheduling.payloads import is_diverted
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native._tasks.scheduling.scheduler import Scheduler
    from dsm_native._tasks.scheduling.submitter import Submitter

Result = TypeVar("Result")
_UNFINISHED = "PENDING", "RUNNING"


class FailedInput(NamedTuple):
    """The outcome of a task whose argument has an exception that is not unpickled yet."""

    future: futures.Future[Any]


class _NotPicklableError(UsageError, TypeError):
    """Pickle raises TypeError for other futures."""


class LazyFuture(futures.Future[Result]):
    """A future whose outcome is decoded by the first caller that asks for it.

    A subclass stores the encoded outcome in `_unread` before it sets `_state`, and then queues
    `_run_callbacks` in `_callbacks`. It implements `_await` and `_read`.
    """

    _get_snapshot = snapshot_of

    def __init__(self, callbacks: Calls) -> None:
        # The base class's constructor would create a condition that Ctrl-C can leave locked.
        self._condition = Condition()
        self._state = "PENDING"
        self._result = self._exception = None
        self._waiters = []
        self._done_callbacks: list[Callable[[futures.Future[Any]], object]] = []
        self._callbacks = callbacks
        self._unread: Any = None

    def _await(self, timeout: Duration | None) -> None:
        """Wait until the future is done, or raise TimeoutError."""
        raise NotImplementedError

    def _read(self) -> None:
        """Decode `_unread`, if there is one, and store the outcome with `keep`."""
        raise NotImplementedError

    def add_done_callback(self, fn: Callable[[futures.Future[Any]], object]) -> None:
        """Call `fn(self)` in a background thread when the call finishes, or now if it has.

        The callback may wait for other tasks. Its exceptions go to `sys.unraisablehook`.

        Args:
            fn: The callback. It receives this future.
        """
        self._callbacks.start()
        super().add_done_callback(fn)

    def _run_callbacks(self) -> None:
        """Run the callbacks of `add_done_callback`."""
        callbacks, self._done_callbacks = self._done_callbacks, []
        for call in callbacks:
            guarded(call, self)

    def result(self, timeout: Duration | None = None) -> Result:
        """Return the call's result or raise its exception.

        Ctrl-C during the wait cancels the work of that executor or cluster, unless the call is
        detached. A timeout ends no call.

        Args:
            timeout: The most seconds to wait. None waits indefinitely.

        Returns:
            The value that the call's function returned.

        Raises:
            TimeoutError: If the call does not finish within `timeout` seconds.
            CancelledError: If the call was cancelled.
        """
        try:
            self._await(timeout)
            if self._unread is not None:
                self._read()
            if isinstance(self._exception, BaseException):
                raise self._exception.with_traceback(None)  # the cause has the remote traceback
            if self._state == "FINISHED":  # set after the outcome, so no lock
                return self._result  # type: ignore[return-value]
            return super().result()
        finally:
            del self  # break the cycle from the exception through this frame to the future

    def exception(self, timeout: Duration | None = None) -> BaseException | None:
        """Wait for the call and return its exception.

        Ctrl-C during the wait cancels the work of that executor or cluster, unless the call is
        detached. A timeout ends no call.

        Args:
            timeout: The most seconds to wait. None waits indefinitely.

        Returns:
            The exception, or None if the call succeeded.

        Raises:
            TimeoutError: If the call does not finish within `timeout` seconds.
            CancelledError: If the call was cancelled.
        """
        self._await(timeout)
        try:
            self._read()
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # `result` would raise this error too
            return error
        return super().exception()


class TaskFuture(LazyFuture[Result]):
    """The `concurrent.futures.Future` of one task.

    The first caller that asks for the outcome unpickles it in its own thread. If that fails, the
    next caller tries again.
    """

    _unread: Task | None
    _read_bytes = 0
    _is_interrupted = False  # whether the future is cancelled when its task ends
    _dependents: list[Any] | None = None  # see dependencies.py
    _shared: Input | None = None  # the result, while it is in shared memory

    def __init__(self, scheduler: Scheduler, submitter: Submitter) -> None:
        LazyFuture.__init__(self, submitter.callbacks)
        self._scheduler = scheduler
        self._submitter = submitter
        self._task: Task | None = None

    def __repr__(self) -> str:
        unread = self._unread  # the base class would report a result of None
        if unread is None:
            return super().__repr__()
        outcome = "a result" if unread.kind == RESULT else "an exception"
        return f"<{type(self).__name__} at {id(self):#x} state=finished, {outcome} not read yet>"

    def __reduce__(self) -> NoReturn:
        raise _NotPicklableError(
            "cannot pickle a future: only a direct argument of submit() is replaced by its result; "
            "pass each future as an argument of its own, or pass future.result()"
        )

    def _complete(self, task: Task) -> bool:
        """Store the answered task. Return False if the future is locked. Safe to repeat."""
        if self._is_interrupted:
            return self._complete_interrupted()
        if self._waiters:
            notifications.start()
        shared = self._shared  # a caller may read the result as soon as the future is done
        if not complete(self, task, notifications.calls, self._callbacks.calls):
            return False
        self._task = None
        if self._dependents is not None:
            self._scheduler.dependencies.report(self, task, shared)
        self._submitter.futures.discard(self)
        return True

    def _complete_interrupted(self) -> bool:
        notifications.start()
        lock = self._condition._lock  # type: ignore[attr-defined]
        if not call_holding(lock, self._mark_cancelled):
            return False
        self._task = self._shared = None
        vars(self).pop("_held", None)
        if self._dependents is not None:
            self._scheduler.dependencies.report(self, None, None)
        notifications.calls.put(self._announce_cancellation)
        return True

    def _mark_cancelled(self) -> None:
        if not self.done():
            self._state = "CANCELLED"

    def _announce_cancellation(self) -> None:
        with self._condition:
            if self._state == "CANCELLED":
                self._condition.notify_all()
                self.set_running_or_notify_cancel()
                if self._done_callbacks:
                    self._callbacks.calls.put(self._run_callbacks)
        self._submitter.futures.discard(self)
        self._scheduler.wake_waiters()

    def _share(self, task: Task) -> bool:
        """Leave a large result in shared memory if tasks wait for it. Return whether it stays."""
        payloads, payload = self._scheduler.payloads, task.outcome
        if self._dependents is None or task.kind != RESULT or type(payload) is not bytes:
            return False
        keys = payloads.keys_of(task.outcome_codec, payload)
        if any(map(is_diverted, keys)):  # each task would need a private copy of its arrays
            return False
        held = vars(self).setdefault("_held", [])
        for key in keys:
            payloads.retain_result(key, held)
        if task.outcome is not payload:  # another thread has copied it, and may have deleted it
            held.clear()
            return False
        self._scheduler.sharing.add(self)
        self._shared = Input(payload, task.outcome_codec, held[:])
        return True

    def _unshare(self) -> None:
        """Copy the result into private memory. Tasks that need it have their own reference."""
        unread = self._unread
        if unread is not None and self._shared is not None:
            self._scheduler.payloads.open(unread)
            self._shared = None
            vars(self).pop("_held", None)
            self._scheduler.wake_collector()  # it deletes the stored copy

    def _result_bytes(self) -> int:
        """Return the encoded size of the outcome, or 0 if it has not arrived."""
        unread = self._unread
        if unread is None:
            return self._read_bytes
        outcome = unread.outcome
        if type(outcome) is tuple and len(outcome) == 2 and type(outcome[1]) is list:
            return sum(map(len, outcome[1]))
        return len(outcome) if type(outcome) in (bytes, str) else 0

    def cancel(self) -> bool:
        """Cancel the task if no node has started it.

        Returns:
            True if the task is cancelled, False if it is running or has finished.
        """
        task = self._task
        if self._is_interrupted:
            return self.cancelled()
        try:
            if not self.done() and (task is None or not self._scheduler.withdraw(task)):
                return False
            return self._finish_cancellation()
        except BaseException:  # an interrupt, after which nothing else would end a withdrawn task
            if task is not None and task.receiver is None and not task.kind:
                self._finish_cancellation()
            raise

    def _finish_cancellation(self) -> bool:
        """Cancel a future whose task is withdrawn, unless it has finished. Safe to repeat."""
        if not self.done():
            self._task = None
            self._submitter.futures.discard(self)
        cancelled = super().cancel()
        if cancelled and self._state == "CANCELLED":
            self.set_running_or_notify_cancel()
        if cancelled and self._dependents:
            self._scheduler.dependencies.report(self, None, None)
        return cancelled

    def interrupt(self, force: bool = False) -> bool:
        """Stop the task, whether it is queued or running. Does not block.

        A running task gets a KeyboardInterrupt and is not retried. The future is cancelled when the
        task has stopped, even if the task handles the interrupt and returns a value.

        Args:
            force: Whether to kill and replace the worker if the task still runs half a second
                later. This also works after an earlier call without it.

        Returns:
            True if the future is or will be cancelled, False if the task had already finished.

        Raises:
            UsageError: If `force` is not a bool.
            ForkedError: If the task is unfinished and was submitted before this process forked.
        """
        check_flag("force", force)
        task = self._task
        if task is None or self.done():
            return self.cancelled()
        self._scheduler.check_process()
        if self.cancel():
            return True
        self._mark_interrupted(task)
        if self._is_interrupted:
            task.retries = DISOWNED
            self._scheduler.abandon(self, force)
        return self._is_interrupted

    @task_lock.guarded
    def _mark_interrupted(self, task: Task) -> None:
        # No thread switch separates this test from the assignment, and `kind` precedes `_complete`.
        self._is_interrupted = self._is_interrupted or not task.kind

    def done(self) -> bool:
        """Return whether the task has finished or was cancelled."""
        return self._state not in _UNFINISHED  # set after the outcome, so no lock

    def running(self) -> bool:
        """Return whether a node has started the task and not finished it."""
        task = self._task
        return not self.done() and task is not None and self._scheduler.running(task)

    def _await(self, timeout: Duration | None) -> None:
        if self._state in _UNFINISHED:
            sleepers = self._condition._waiters  # type: ignore[attr-defined]
            try:
                if not self._scheduler.wait_until(self.done, optional_timeout(timeout), sleepers):
                    raise TimeoutError
            except KeyboardInterrupt:
                try:
                    self._submitter.cancel_after_ctrl_c()
                finally:
                    self._scheduler.abandon(self)
                raise
        elif is_in_event_loop():  # a slow log handler would stop all of its tasks
            return
        self._submitter.await_records()

    def _read(self) -> None:
        unread = self._unread
        if unread is not None:
            if type(unread.outcome) is FailedInput:
                keep(self, unread, False, unread.outcome.future.exception())
                return
            if self._shared is not None:
                self._unshare()
            self._read_bytes = self._result_bytes()
            keep(self, unread, *self._submitter.read_outcome(unread))
