"""Forked children that a test can listen to, stop and kill.

The child runs a function whose one argument sends messages to the test, which receives them in
order. A child that fails sends its traceback.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import time
import traceback
from collections.abc import Callable
from types import TracebackType
from typing import Any

import dsm_native as dsm

TIMEOUT_S = 20.0


class Child:
    """A forked process that runs `work(send)`. It is killed when its `with` block ends."""

    def __init__(self, work: Callable[[Callable[[Any], None]], None]) -> None:
        self._reader, writer = multiprocessing.Pipe(False)
        self._reaped = False
        self.pid = os.fork()
        if self.pid:
            writer.close()
            return
        status = 1
        try:
            self._reader.close()
            work(lambda message: writer.send(("message", message)))
            status = 0
        except BaseException:
            writer.send(("failed", traceback.format_exc()))
        finally:
            os._exit(status)

    def receive(self) -> Any:
        """Return the child's next message."""
        assert self._reader.poll(TIMEOUT_S), f"child {self.pid} sent no message"
        kind, message = self._reader.recv()
        assert kind == "message", message
        return message

    def is_silent(self, seconds: float) -> bool:
        """Return whether the child sends nothing for that long."""
        return not self._reader.poll(seconds)

    def signal(self, number: int) -> None:
        os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL, and return at once."""
        self.signal(signal.SIGKILL)

    def wait(self) -> int:
        """Wait for the child to exit. Return the signal that killed it, or 0."""
        self._reaped = True
        _, status = os.waitpid(self.pid, 0)
        if status and not os.WIFSIGNALED(status):
            raise AssertionError(self._reader.recv()[1])
        return os.WTERMSIG(status) if status else 0

    def __enter__(self) -> Child:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._reaped:
            self.signal(signal.SIGCONT)
            self.kill()
            os.waitpid(self.pid, 0)
        self._reader.close()


def forever(send: object) -> None:
    while True:
        time.sleep(60)


@contextlib.contextmanager
def child(target, *args):
    """Run a forked process, and kill it at the end of the block."""
    process = dsm.mp.get_context("fork").Process(target=target, args=args)
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join()
