"""The base of the futures of detached tasks and actor calls, and the encoding of their outcomes.

As with other tasks, an outcome stays serialized until a caller asks for it, and callbacks have
their own thread. The thread that completes a future therefore runs no user code.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from concurrent import futures
from typing import Any, TypeVar

from dsm_native._base.deadline import deadline_after, time_left
from dsm_native._base.threads import guarded
from dsm_native._native.parsing import Duration
from dsm_native._native.tasks.completion import Condition
from dsm_native.tasks.callbacks import Calls
from dsm_native.tasks.outcomes import failure, failure_of, snapshot_of

Result = TypeVar("Result")

# The kinds of outcomes. The data of a RESULT is a pickle and its buffers. That of a FAILURE comes
# from `encode_failure`, and that of an ERROR is an exception of this process.
RESULT, FAILURE, CANCELLED, ERROR = range(4)


def encode_failure(error: BaseException) -> bytes:
    """Serialize an exception with its traceback from the user's function on. Never raises."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__package__") == __package__:
        trace = trace.tb_next
    return pickle.dumps(failure(BaseException.with_traceback(error, trace)), 5)


class ResidentFuture(futures.Future[Result]):
    """A `concurrent.futures.Future` whose outcome is fetched from shared memory."""

    _get_snapshot = snapshot_of

    def __init__(self, callbacks: Calls) -> None:
        # The base class's constructor would create a condition that Ctrl-C can leave locked.
        self._condition = Condition()
        self._state = "PENDING"
        self._result = self._exception = None
        self._done_callbacks: list[Callable[[futures.Future[Any]], object]] = []
        self._installed_waiters: list[Any] = []
        self._callbacks = callbacks
        self._unread: tuple[int, Any] | None = None

    def _poll(self) -> None:
        """Complete the future if its outcome has arrived. Does not block."""
        raise NotImplementedError

    def _watch(self) -> None:
        """Have a background thread complete the future as soon as its outcome arrives."""
        raise NotImplementedError

    @property
    def _waiters(self) -> list[Any]:  # type: ignore[override]
        """The list to which `concurrent.futures.wait` and `as_completed` add themselves."""
        if self._state == "PENDING":
            self._watch()
        return self._installed_waiters

    def _settle(self, kind: int, data: Any = None) -> None:
        """Store the outcome, unless the future has one."""
        with self._condition:
            if self._state != "PENDING":
                return
            self._unread = None if kind == CANCELLED else (kind, data)
            self._state = "CANCELLED_AND_NOTIFIED" if kind == CANCELLED else "FINISHED"
            if self._done_callbacks:
                self._callbacks.calls.put(self._run_callbacks)
            if self._condition._waiters:  # type: ignore[attr-defined]
                self._condition.notify_all()
            for waiter in self._installed_waiters:
                if kind == CANCELLED:
                    waiter.add_cancelled(self)
                else:
                    (waiter.add_result if kind == RESULT else waiter.add_exception)(self)

    def _run_callbacks(self) -> None:
        callbacks, self._done_callbacks = self._done_callbacks, []
        for callback in callbacks:
            guarded(callback, self)

    def _await(self, deadline: float) -> None:
        """Wait until the future is done, or raise TimeoutError."""
        self._poll()
        if self._state == "PENDING":
            self._watch()
            with self._condition:
                if not self._condition.wait_for(self._is_settled, time_left(deadline)):
                    raise TimeoutError

    def _is_settled(self) -> bool:
        return self._state != "PENDING"

    def _read(self, timeout: Duration | None) -> None:
        if self._state == "PENDING":
            self._await(deadline_after(timeout))
        if self._state != "FINISHED":
            raise futures.CancelledError
        unread = self._unread
        if unread is not None:
            kind, data = unread
            if kind == RESULT:
                result = pickle.loads(data[0], buffers=data[1])
                if self._unread is unread:
                    self._result = result
            else:
                self._exception = data if kind == ERROR else failure_of(*pickle.loads(data))
            self._unread = None

    def done(self) -> bool:
        """Return whether the call has finished or was cancelled."""
        if self._state == "PENDING":
            self._poll()
        return self._state != "PENDING"

    def cancelled(self) -> bool:
        """Return whether the call was cancelled."""
        return self.done() and self._state != "FINISHED"

    def add_done_callback(self, fn: Callable[[futures.Future[Result]], object]) -> None:
        """Call `fn(self)` in a background thread when the call finishes, or now if it has.

        Args:
            fn: The callback. Its exceptions go to `sys.unraisablehook`.
        """
        self._callbacks.start()
        super().add_done_callback(fn)
        if self._state == "PENDING":
            self._watch()

    def result(self, timeout: Duration | None = None) -> Result:
        """Return the call's result or raise its exception.

        Neither Ctrl-C nor a timeout ends the call.

        Args:
            timeout: The most seconds to wait. None waits indefinitely.

        Returns:
            The value that the function returned.

        Raises:
            TimeoutError: If the call does not finish within `timeout` seconds.
            CancelledError: If the call was cancelled.
        """
        try:
            self._read(timeout)
            if self._exception is not None:
                raise self._exception.with_traceback(None)  # the cause has the remote traceback
            return self._result  # type: ignore[return-value]
        finally:
            del self  # break the cycle from the exception through this frame to the future

    def exception(self, timeout: Duration | None = None) -> BaseException | None:
        """Wait for the call and return its exception.

        Args:
            timeout: The most seconds to wait. None waits indefinitely.

        Returns:
            The exception, or None if the call succeeded.

        Raises:
            TimeoutError: If the call does not finish within `timeout` seconds.
            CancelledError: If the call was cancelled.
        """
        if self._state == "PENDING":
            self._await(deadline_after(timeout))
        if self._state != "FINISHED":
            raise futures.CancelledError
        try:
            self._read(0)
        except Exception as error:  # the result cannot be unpickled, so `result` raises this too
            return error
        return self._exception

    def __repr__(self) -> str:
        state = {"PENDING": "pending", "FINISHED": "finished"}.get(self._state, "cancelled")
        return f"<{type(self).__name__} at {id(self):#x} state={state}>"
