"""Finds out which node processes were ready and how they exited, in any process of a cluster.

A parent records the exit status in shared memory. The first node of an opened cluster has no parent
in the cluster, and other processes outlive theirs. The kernel then reports the status: in /proc
until the process is reaped, and from Linux 6.15 also afterwards, through a pidfd.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
from collections.abc import Callable

from dsm_native._base.workers.restart import describe_exit
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime.proc import Stat
from dsm_native._native.waiting import pidfd_open, process_alive
from dsm_native._store.health.failures import recorded
from dsm_native._tasks.nodes.stacks import WorkerStack
from dsm_native._tasks.nodes.task_errors import Ended

EXIT_S = 2.0  # a death is announced before the kernel has freed the process's memory
REPORT_S = 0.1  # for a parent that has reaped a process to record its status
_POLL_S = 0.002
_PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 0xC040FF0B, 8  # linux/pidfd.h
_PIDFD_INFO = struct.Struct("Q52xi")  # the mask and the exit code

Process = tuple[int, int]  # a pid and its start time in clock ticks


def identify_process(pid: int) -> Process:
    """Return a pid with its start time, which is 0 if it cannot be read."""
    with contextlib.suppress(OSError):
        return pid, Stat(pid).start_time
    return pid, 0


class ExitWatch:
    """Reads the exit status of a process that need not be a child. Create it before the exit."""

    _pidfd = -1

    def __init__(self, process: Process) -> None:
        self.process = process
        with contextlib.suppress(OSError):  # it is gone, or a sandbox refuses the call
            self._pidfd = pidfd_open(process[0])

    def __del__(self, _close: Callable[[int], None] = os.close) -> None:
        if self._pidfd >= 0:
            _close(self._pidfd)

    def await_code(self, read_record: Callable[[], int | None]) -> int | None:
        """Return the status or negated signal of an exiting process, or None if it is unknown.

        Args:
            read_record: Returns what the process's parent has recorded, if anything.
        """
        deadline = time.monotonic() + EXIT_S
        while time.monotonic() < deadline:
            if not process_alive(*self.process):
                for read in (self._ask_kernel, read_record):
                    if (code := read()) is not None:
                        return code
                deadline = min(deadline, time.monotonic() + REPORT_S)
            time.sleep(_POLL_S)
        return None

    def _ask_kernel(self) -> int | None:
        pid, ticks = self.process
        with contextlib.suppress(OSError, ValueError):
            stat = Stat(pid)
            is_visible = stat.exit_code or stat.wait_channel  # another user reads zeros
            if stat.start_time == ticks and is_visible:
                return os.waitstatus_to_exitcode(stat.exit_code)
        with contextlib.suppress(OSError, ValueError):
            request = _PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0)
            mask, status = _PIDFD_INFO.unpack(fcntl.ioctl(self._pidfd, _PIDFD_GET_INFO, request))
            if mask & _PIDFD_INFO_EXIT:
                return os.waitstatus_to_exitcode(status)
        return None


class NodeStatus:
    """The base of `Supervisor` and `Observer`. Only the collector thread calls it."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._watches: dict[int, ExitWatch] = {}  # by node
        self._stacks: dict[int, WorkerStack] = {}  # by node

    def watch(self, node: int, pid: int) -> None:
        """Prepare for the exit of a process that is about to get tasks."""
        self._watches[node] = ExitWatch(identify_process(pid))

    def watch_stack(self, node: int, pid: int) -> None:
        """Prepare to read the stack of a process that is about to get tasks."""
        self._stacks[node] = WorkerStack(pid)

    def capture_stack(self, node: int) -> None:
        """Record the stack of a process that is about to be killed for a timeout."""
        if (stack := self._stacks.get(node)) is not None:
            stack.capture()

    def ended(self, node: int, pid: int) -> Ended:
        """Describe the exit of a process that has stopped serving. This may wait briefly."""
        watch = self._watches.pop(node, None)
        if watch is None or watch.process[0] != pid:
            watch = ExitWatch(identify_process(pid))
        code = watch.await_code(lambda: self._read_record(node, pid))
        stack = self._stacks.pop(node, None)
        text = stack.describe() if stack is not None and stack.pid == pid else ""
        return Ended(node, pid, describe_exit(code), stack=text)

    def _read_record(self, node: int, pid: int) -> int | None:
        for event in reversed(list(recorded(self._handle))):
            if (event.kind, event.node, event.pid) == ("exited", node, pid):
                return event.exitcode
        return None
