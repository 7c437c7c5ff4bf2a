"""Makes SIGINT interrupt a node's running task if it was abandoned, and nothing else.

A terminal's Ctrl-C does not reach nodes, which have their own process groups. An import finishes
first, because later tasks need it and a half-imported package such as numpy cannot be imported
again.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from types import FrameType

from dsm_native._base.threads import Thread
from dsm_native._native import steady_time as time
from dsm_native._native.tasks.worker_endpoint import WorkerEndpoint
from dsm_native._native.upstream import is_import_frame

IMPORT_POLL_S = 0.01
REPEAT_AFTER_S = 0.25


class Interrupts:
    """The signal handler of one node. Tasks are identified by their serial numbers."""

    def __init__(self, endpoint: WorkerEndpoint) -> None:
        self._endpoint, self._pid = endpoint, os.getpid()
        self._main_thread = threading.get_ident()
        self._handled = 0  # the latest task for which the handler has run
        self._noticed = 0, 0.0  # the latest abandoned task that had not stopped, and when
        self._repeated = 0  # the latest task whose signal was repeated

    def install(self) -> None:
        """Install the handler. Only the main thread may call this."""
        signal.signal(signal.SIGINT, self._end_task)

    def send(self) -> None:
        """Send SIGINT to the main thread."""
        signal.pthread_kill(self._main_thread, signal.SIGINT)

    def repeat_if_missed(self) -> None:
        """Repeat the signal once if the handler has not run for an abandoned task.

        Python runs no handler for a signal that arrives just before a blocking system call, until
        that call returns. One background thread calls this method periodically.
        """
        serial, now = self._endpoint.task, time.monotonic()
        if serial in (self._handled, self._repeated) or not self._endpoint.unwanted():
            return
        if self._noticed[0] != serial:
            self._noticed = serial, now
        elif now - self._noticed[1] >= REPEAT_AFTER_S:
            self._repeated = serial
            if signal.getsignal(signal.SIGINT) == self._end_task:  # not the task's own handler
                self.send()

    def _end_task(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._pid:  # a child that a task has forked
            signal.default_int_handler(number, frame)
        if not self._endpoint.unwanted():
            return
        self._handled = self._endpoint.task
        if not _is_importing(frame):
            signal.default_int_handler(number, frame)
        with contextlib.suppress(RuntimeError):  # no thread can be started; the task is killed soon
            Thread(self._send_later).start()

    def _send_later(self) -> None:
        time.sleep(IMPORT_POLL_S)
        self.send()


def _is_importing(frame: FrameType | None) -> bool:
    while frame and not is_import_frame(frame):
        frame = frame.f_back
    return frame is not None
