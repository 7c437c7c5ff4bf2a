"""One node's process: starting it, detecting its exit and starting it again.

A node runs dsm_native's own module, so scripts without a main guard, notebooks and standard input
work. Its socket tells it when the owner has gone. Tasks pass through shared memory. Apart from
start and end, only the collector thread calls these methods (supervisor.py), so Ctrl-C cannot leave
a replacement half done.
"""

from __future__ import annotations

import _socket
import contextlib
import os
import signal
import subprocess
import threading
import time
from functools import cache
from types import ModuleType
from typing import Any

from dsm_native._base.threads import green
from dsm_native._base.validation import START_TIMEOUT_S
from dsm_native._native.handle import Handle
from dsm_native.health.failures import signal_name
from dsm_native.nodes.lifetimes import environment_of
from dsm_native.nodes.preparation import command

END_TIMEOUT_S = 5.0
ATTEMPTS_MAX = 8  # starts in a row that came to nothing
_BACK_OFF_S = 0.05


@cache
def _processes(beside_greenlets: bool) -> Any:
    """`subprocess`, for all threads: that of gevent is for the one in which its greenlets run."""
    if not beside_greenlets:
        return subprocess
    processes, system = (_copy(module) for module in (subprocess, os))
    processes.os = system  # whose functions are not gevent's either
    return processes


def _copy(module: ModuleType) -> Any:
    from importlib.util import module_from_spec  # here, since few need it

    spec: Any = module.__spec__
    copy = module_from_spec(spec)
    spec.loader.exec_module(copy)
    return copy


class Worker:
    """One node's process, and those that follow it."""

    def __init__(self, handle: Handle, node: int) -> None:
        self._handle, self.node = handle, node
        self.process: subprocess.Popen[bytes] | None = None
        self._killing = threading.Lock()
        self.socket: _socket.socket | None = None
        self.ready = False
        self.ending = ""  # how the latest process ended
        self.code = 0  # its exit status, or minus the signal
        self.forsaken = False  # it is not to be started again, whatever its attempts
        self.leaving = False  # its node is being removed, or is no more
        self.dismissed_at = 0.0
        self.pid = 0
        self.started_at = 0.0
        self.start_at = 0.0  # when to start again
        self.attempts = 0

    def start(self) -> None:
        """Starts a process; it will say that it is ready by its mailbox."""
        self.ready = False
        self.started_at = time.monotonic()
        self.attempts += 1
        ours, theirs = _socket.socketpair()
        try:
            self.process = _processes(green()).Popen(
                [*command(), self._handle.name, str(self.node), str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                env=environment_of(self._handle),
                # Ctrl-C in a terminal is for the owner, who ends the nodes, with what they started.
                process_group=0,
            )
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
        self.pid = self.process.pid
        self.socket = ours

    def ended(self) -> bool:
        """Whether the process has ended; it is reaped, and how it ended is known."""
        if self.process is None:
            return False
        code = self.process.poll()
        if code is None:
            return False
        self.code = code
        name = signal_name(code)
        self.ending = f"it was ended by {name}" if name else f"it ended with status {code}"
        return True

    def reap(self) -> None:
        """After the end: lets go of the process and says when the next one may start."""
        now = time.monotonic()
        if self.ready:  # it was not a vain start, however soon it was killed
            self.attempts = 0
        self.process, self.ready = None, False
        if self.socket is not None:
            self.socket.close()
            self.socket = None
        self.start_at = now + (0 if self.attempts < 3 else _BACK_OFF_S * 2 ** (self.attempts - 3))

    @property
    def given_up(self) -> bool:
        """Whether it is not started again: it was often in vain, or nobody is replaced."""
        return self.process is None and (self.forsaken or self.attempts >= ATTEMPTS_MAX)

    @property
    def gone(self) -> bool:
        """Whether there is no such node any more, nor a process of it."""
        return self.leaving and self.process is None

    def leave(self) -> None:
        """The node is being removed: no more tasks, and no other process."""
        self.leaving = self.forsaken = True

    def arrive(self) -> None:
        """The id has a node again."""
        self.leaving = self.forsaken = False
        self.attempts, self.dismissed_at, self.start_at = 0, 0.0, 0.0

    def dismiss(self) -> None:
        """Lets the process of a removed node end, which it does when its socket closes."""
        if self.socket is not None:
            self.dismissed_at = time.monotonic()
            self.socket.shutdown(_socket.SHUT_RDWR)  # forked children have it too
            self.socket.close()
            self.socket = None

    def dismissed_for_long(self) -> bool:
        """Kills the process if it did not end by itself; True once it has."""
        if not self.dismissed_at or time.monotonic() - self.dismissed_at < END_TIMEOUT_S:
            return False
        self.kill()
        return True

    def kill(self) -> None:
        """SIGKILL, also for the programs that its tasks have started; waits for its end."""
        with self._killing:
            if self.process is None or self.process.poll() is not None:
                return  # its number may be another's by now
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.kill()  # should it have left its group
            self.process.wait()

    def overdue_start(self) -> bool:
        """Whether it should have been ready by now."""
        late = time.monotonic() - self.started_at > START_TIMEOUT_S
        return self.process is not None and not self.ready and late

    def let_go(self) -> None:
        """The process lives on by itself; no warning when this object is collected."""
        if self.socket is not None:
            self.socket.close()
        if self.process is not None:
            self.process.returncode = 0

    def end(self, deadline: float) -> None:
        """Waits for a process that was asked to end; kills it when the time is over."""
        if self.process is not None:
            try:
                self.process.wait(max(0.0, deadline - time.monotonic()))
            except _processes(green()).TimeoutExpired:
                self.kill()
        if self.socket is not None:
            self.socket.close()

    def described(self) -> str:
        """For messages: who it was and how it ended."""
        return f"node {self.node} (pid {self.pid}; {self.ending or 'it is still running'})"
