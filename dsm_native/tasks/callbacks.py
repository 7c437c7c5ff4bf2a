"""Threads for calls that are too slow for the thread that delivers results.

Each executor starts one for `add_done_callback` when the first callback is added. A callback may
therefore wait for other tasks, and it delays only later callbacks of the same executor.
"""

from __future__ import annotations

import _queue
import os
import queue
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm_native._base.threads import Thread, green, guarded


class Calls:
    """A queue of calls that one thread runs in order after `begin`.

    With `ours`, the calls run no user code, and any thread may call `begin`.
    """

    def __init__(self, ours: bool = False) -> None:
        # Others than the caller's thread put into it, which the queue of gevent does not bear.
        kinds: Any = queue
        make = _queue.SimpleQueue if ours or not green() else kinds._PySimpleQueue
        self.calls: queue.SimpleQueue[Callable[[], None] | None] = make()
        self._ours = ours
        self._thread: threading.Thread | None = None

    def begin(self) -> None:
        """Start the thread. Concurrent calls are safe, because a second thread is harmless."""
        if self._thread is None:
            kind = Thread if self._ours else partial(threading.Thread, daemon=True)
            thread = kind(target=_make, args=(self.calls,))
            thread.start()
            self._thread = thread

    def close(self) -> None:
        """Wait until all calls have run. Return immediately if called from one of them."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self.calls.put(None)
            if thread is not threading.current_thread():
                thread.join()

    def __del__(self, _ending: Callable[[], bool] = sys.is_finalizing) -> None:
        if self._thread is not None and not _ending():
            self.calls.put(None)


def _make(calls: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    while (call := calls.get()) is not None:
        guarded(call)
        del call
    calls.put(None)  # for another such thread


tellings = Calls(ours=True)  # of those who wait by `concurrent.futures.wait`: no code of users


def _begin_again() -> None:
    tellings.__init__(ours=True)  # type: ignore[misc]  # its thread is the parent's


os.register_at_fork(after_in_child=_begin_again)
