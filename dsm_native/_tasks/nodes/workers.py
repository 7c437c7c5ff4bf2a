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

from dsm_native._base.threads import importing
from dsm_native._base.validation import START_TIMEOUT_S
from dsm_native._base.workers.restart import Restarts, describe_exit
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import limits
from dsm_native._tasks.nodes.admission import read_identity
from dsm_native._tasks.nodes.launch import command, load_subprocess, start_process
from dsm_native._tasks.nodes.lifetimes import environment_of
from dsm_native._tasks.nodes.strays import kill_strays


class Worker:
    """The current process of one node, and the state for restarting it."""

    def __init__(self, handle: Handle, node: int) -> None:
        self._handle, self.node = handle, node
        self._identity = read_identity(handle)
        self.process: subprocess.Popen[bytes] | None = None
        self._killing = threading.Lock()
        self.socket: _socket.socket | None = None
        self.ready = False
        self.is_early = False  # the process waits for `admit`, and has not joined the cluster
        self.ending = ""  # how the latest process ended
        self.ended_pid = 0  # its pid
        self.code = 0  # its exit status, or minus the signal
        self.retired = False  # it is never restarted, regardless of `restarts`
        self.leaving = False  # its node is being removed or has been removed
        self.dismissed_at = 0.0
        self.pid = 0
        self.started_at = 0.0
        self.restarts = Restarts()

    def start(self, *, is_early: bool = False) -> None:
        """Start a process. It marks its slot as ready later. An early one waits for `admit`."""
        self.ready, self.is_early = False, is_early
        self.started_at = time.monotonic()
        ours, theirs = _socket.socketpair()
        try:
            words = [*command(), self._handle.name, str(self.node), str(theirs.fileno())]
            self.process = start_process(words, environment_of(self._handle), [theirs.fileno()])
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
        self.pid = self.process.pid
        self.socket = ours
        if not is_early:
            self.admit()

    def admit(self) -> None:
        """Let the process join the cluster. The time for its start counts from now."""
        assert self.socket is not None
        self.started_at = time.monotonic()
        with contextlib.suppress(OSError):  # it has exited, which `ended` reports
            self.socket.send(self._identity, _socket.MSG_NOSIGNAL)
        self.is_early = False

    def ended(self) -> bool:
        """Return whether the process has exited. If so, record its exit status."""
        if self.process is None:
            return False
        code = self.process.poll()
        if code is None:
            return False
        self.ended_pid, self.code = self.pid, code
        self.ending = describe_exit(code)
        return True

    def reap(self) -> None:
        """Forget the exited process, and set the time at which the next may start."""
        self.restarts.record_exit(self.ready)
        kill_strays()
        self.process, self.ready = None, False
        if self.socket is not None:
            self.socket.close()
            self.socket = None

    @property
    def given_up(self) -> bool:
        """Whether the node stays without a process, after failed starts or by its settings."""
        return self.process is None and (self.retired or self.restarts.has_given_up)

    @property
    def gone(self) -> bool:
        """Whether the node has been removed and its process has exited."""
        return self.leaving and self.process is None

    def leave(self) -> None:
        """Mark the node as being removed, so that it is not restarted."""
        self.leaving = self.retired = True

    def arrive(self) -> None:
        """Reset the state for a new node with this id."""
        self.leaving = self.retired = False
        self.dismissed_at = 0.0
        self.restarts.reset()

    def dismiss(self) -> None:
        """Close the socket of a removed node, which makes its process exit."""
        if self.socket is not None:
            self.dismissed_at = time.monotonic()
            self.socket.shutdown(_socket.SHUT_RDWR)  # forked children have it too
            self.socket.close()
            self.socket = None

    def dismissed_for_long(self) -> bool:
        """Kill a dismissed process that has not exited in time, and return whether it was."""
        if not self.dismissed_at or time.monotonic() - self.dismissed_at < limits.REMOVAL_S:
            return False
        self._kill_overdue()
        return True

    def _kill_overdue(self) -> None:
        """Kill a process that is late with its exit, and warn about its open files."""
        try:
            with contextlib.suppress(ImportError):  # the interpreter is exiting
                with importing:  # most owners never need it
                    from dsm_native._tasks.nodes.open_files import warn_if_incomplete
                warn_if_incomplete(self.pid)
        finally:
            self.kill()

    def kill(self) -> None:
        """Kill the process and the programs that its tasks have started, and wait for its exit."""
        with self._killing:
            if self.process is None or self.process.poll() is not None:
                return  # its pid may have been reused
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.kill()  # in case it has left its process group
            self.process.wait()

    def overdue_start(self) -> bool:
        """Return whether the process is still not ready after the start timeout."""
        late = time.monotonic() - self.started_at > START_TIMEOUT_S
        return self.process is not None and not self.ready and late

    def let_go(self) -> None:
        """Leave the process running, without a ResourceWarning."""
        if self.socket is not None:
            self.socket.close()
        if self.process is not None:
            self.process.returncode = 0

    def end(self, deadline: float) -> None:
        """Wait for a process that was asked to exit, and kill it at the deadline."""
        if self.is_early:
            self.kill()
        if self.process is not None:
            try:
                self.process.wait(max(0.0, deadline - time.monotonic()))
            except load_subprocess().TimeoutExpired:
                self._kill_overdue()
            if self.process.returncode:
                kill_strays()
        if self.socket is not None:
            self.socket.close()

    def described(self) -> str:
        """Describe the process and its exit for error messages."""
        return f"node {self.node} (pid {self.pid}; {self.ending or 'it is still running'})"
