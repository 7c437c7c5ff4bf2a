"""Threads for calls that are too slow for the thread that delivers results.

Each executor starts one for `add_done_callback` when the first callback is added. A callback may
therefore wait for other tasks, and it delays only later callbacks of the same executor.
"""

from __future__ import annotations

import _queue
import queue
import sys
import threading
from collections.abc import Callable
from functools import partial

from dsm_native._base.exit_steps import announce_wait
from dsm_native._base.threads import Thread, green, guarded, is_in_hub, join_unless_in_hub
from dsm_native._native import upstream
from dsm_native._native.forks import call_in_child

CHECK_S = 0.1  # whether another thread has closed the queue during a wait
_local = threading.local()


def is_in_callback() -> bool:
    """Return whether this thread serves a queue of calls."""
    return hasattr(_local, "calls")


class Calls:
    """A queue of calls that one thread runs in order after `start`.

    With `internal`, the calls run no user code, and any thread may call `start`.
    """

    def __init__(self, internal: bool = False) -> None:
        # Other OS threads add calls, which gevent's patched queue does not support.
        green_class = upstream.find("queue:_PySimpleQueue", queue.Queue)
        queue_class = _queue.SimpleQueue if internal or not green() else green_class
        self.calls: queue.SimpleQueue[Callable[[], None] | None] = queue_class()
        self._internal = internal
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread. Concurrent calls are safe, because a second thread is harmless."""
        if self._thread is None:
            thread_class = Thread if self._internal else partial(threading.Thread, daemon=True)
            thread = thread_class(target=_run_calls, args=(self.calls,), name="dsm callbacks")
            thread.start()
            self._thread = thread

    def wait(self) -> None:
        """Wait until the present calls have run, unless the caller is such a call."""
        thread = self._thread
        if thread is not None and not is_in_callback() and not is_in_hub():
            self.calls.put((has_run := threading.Event()).set)
            announce_wait(lambda: has_run.is_set() or not thread.is_alive(), lambda: "a callback")
            while thread.is_alive() and not has_run.wait(CHECK_S):
                pass

    def close(self) -> None:
        """Wait until all calls have run, unless the caller is one of them. No later call runs."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self.calls.put(None)
            if thread is not threading.current_thread():
                join_unless_in_hub(thread)

    def __del__(self, _is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if self._thread is not None and not _is_finalizing():
            self.calls.put(None)


def _run_calls(calls: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    _local.calls = calls
    while (call := calls.get()) is not None:
        guarded(call)
        del call
    calls.put(None)  # stop a second thread, if one was started


notifications = Calls(internal=True)  # wakes callers of `concurrent.futures.wait`


def _reset_after_fork() -> None:
    notifications.__init__(internal=True)  # type: ignore[misc]  # no thread survives a fork


call_in_child(_reset_after_fork)
