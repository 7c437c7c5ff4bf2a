"""The stack that a node or a deputy leaves when it crashes, or before it is killed for a timeout.

The worker reports to a memory file. Other processes open that through /proc while the worker lives,
so the report outlasts it and needs no cleanup. Without access, errors only lack the stack.
"""

from __future__ import annotations

import contextlib
import mmap
import os
from collections.abc import Callable

from dsm_native._base.standard_streams import move_above_streams
from dsm_native._base.workers.stacks import describe_final_stack
from dsm_native._native import steady_time as time
from dsm_native._native.arrays.files import open_memfd
from dsm_native._native.stack_report import STACK_REPORT_BYTES, StackReport
from dsm_native._tasks.nodes.launch import PACKAGE_PARENT

ANSWER_S, POLL_S = 0.5, 0.001  # the caller has other tasks to serve
_NAME = "dsm-stack"
_OUTER_FILES = [
    f"{PACKAGE_PARENT}/dsm_native/{name}"
    for name in (
        "_cluster/worker/runner.py",
        "_tasks/residents/actor_process.py",
        "_tasks/residents/batching.py",
        "_tasks/scheduling/deputies.py",
        "scale/_batches.py",
        "scale/_messages.py",
    )
]


def create_report() -> StackReport | None:
    """In a worker, create the report that `WorkerStack` finds. Its `watch` starts to fill it."""
    with contextlib.suppress(OSError):  # a sandbox has no such files
        descriptor = move_above_streams(open_memfd(_NAME))
        os.ftruncate(descriptor, STACK_REPORT_BYTES)
        return StackReport(mmap.mmap(descriptor, STACK_REPORT_BYTES))
    return None


class WorkerStack:
    """Another process's access to a worker's report. Create it before the worker exits."""

    _descriptor = -1

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._dump: str | None = None
        with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):  # it has just been closed
                    if os.readlink(entry.path).startswith(f"/memfd:{_NAME} "):
                        self._descriptor = os.open(entry.path, os.O_RDWR)
                        break

    def __del__(self, _close: Callable[[int], None] = os.close) -> None:
        if self._descriptor >= 0:
            _close(self._descriptor)

    def _map(self) -> StackReport | None:
        if self._descriptor >= 0:
            with contextlib.suppress(OSError):
                return StackReport(mmap.mmap(self._descriptor, STACK_REPORT_BYTES))
        return None

    def capture(self) -> None:
        """Record the stack of a worker that is about to be killed. Only the first call waits."""
        if self._dump is not None or (report := self._map()) is None:
            return
        version, deadline = report.request(self.pid), time.monotonic() + ANSWER_S
        while version is not None and self._dump is None and time.monotonic() < deadline:
            time.sleep(POLL_S)
            self._dump = report.read(version)
        self._dump = self._dump or ""

    def describe(self) -> str:
        """Return the lines for the error of a task whose worker has exited, or ""."""
        report = self._map()
        dump = self._dump or (report.read_final() if report else "")
        return describe_final_stack(dump, _OUTER_FILES)
