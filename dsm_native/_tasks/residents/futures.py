"""What the futures of detached tasks and actor calls share, and the encoding of their outcomes."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from concurrent import futures
from typing import Any, TypeVar

from dsm_native._base.deadline import deadline_after, time_left
from dsm_native._native.parsing import Duration
from dsm_native._native.tasks.actor_calls import CANCELLED as CANCELLED
from dsm_native._native.tasks.actor_calls import ERROR as ERROR
from dsm_native._native.tasks.actor_calls import FAILURE as FAILURE
from dsm_native._native.tasks.actor_calls import RESULT as RESULT
from dsm_native._native.tasks.actor_calls import decode, settle
from dsm_native._native.tasks.completion import keep
from dsm_native._native.values import stored_names
from dsm_native._tasks.scheduling.future import LazyFuture
from dsm_native._tasks.scheduling.outcomes import failure, failure_of

Result = TypeVar("Result")

WAIT_S = 1.0  # without a timer, gevent would see nothing to wait for and raise LoopExit


def encode_failure(error: BaseException) -> bytes:
    """Serialize an exception with its traceback from the user's function on. Never raises."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__package__") == __package__:
        trace = trace.tb_next
    return pickle.dumps(failure(BaseException.with_traceback(error, trace)), 5)


class ResidentFuture(LazyFuture[Result]):
    """A `concurrent.futures.Future` whose outcome is fetched from shared memory."""

    def _poll(self) -> None:
        """Complete the future if its outcome has arrived. Does not block."""
        raise NotImplementedError

    def _watch(self) -> None:
        """Have a background thread complete the future as soon as its outcome arrives."""
        raise NotImplementedError

    @property
    def _waiters(self) -> list[Any]:
        """The list to which `concurrent.futures.wait` and `as_completed` add themselves."""
        if self._state == "PENDING":
            self._watch()
        return self._installed_waiters

    @_waiters.setter
    def _waiters(self, waiters: list[Any]) -> None:
        self._installed_waiters = waiters

    def _settle(self, kind: int, data: Any = None) -> None:
        """Store the outcome, unless the future has one."""
        settle(self, kind, data)

    def _await(self, timeout: Duration | None) -> None:
        if self._state == "PENDING":
            self._await_until(deadline_after(timeout))

    def _await_until(self, deadline: float) -> None:
        """Wait until the future is done, or raise TimeoutError."""
        self._poll()
        if self._state == "PENDING":
            self._watch()
            with self._condition:
                while not self._is_settled():
                    if (left := time_left(deadline)) == 0:
                        raise TimeoutError
                    self._condition.wait(left or WAIT_S)

    def _is_settled(self) -> bool:
        return self._state != "PENDING"

    def _read(self) -> None:
        if (unread := self._unread) is not None:
            kind, value = unread
            if kind == RESULT:
                value = decode(*value)
            elif kind == FAILURE:
                value = failure_of(*stored_names.loads(value))
            keep(self, unread, kind == RESULT, value)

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
        super().add_done_callback(fn)
        if self._state == "PENDING":
            self._watch()

    def __repr__(self) -> str:
        state = {"PENDING": "pending", "FINISHED": "finished"}.get(self._state, "cancelled")
        return f"<{type(self).__name__} at {id(self):#x} state={state}>"
