"""Enforces an actor's `task_timeout`.

The actor stores the deadline of its running call or batch. Any process that supervises it kills it
after that time, so the limit also holds while native code has the actor's GIL. The record names the
process before the kill, and callers read the cause there.

A supervisor reads the clock and then the deadline. The actor deletes the deadline and then reads
the clock. It therefore never answers a call, or starts another, once a supervisor may kill it.
"""

from __future__ import annotations

import math
import os

from dsm_native._base.log import warn
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.waiting import process_self
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.nodes.stacks import WorkerStack, create_report
from dsm_native._tasks.nodes.status import Process
from dsm_native._tasks.residents import registry
from dsm_native._tasks.residents.registry import PROGRESS, Resident
from dsm_native._tasks.residents.storage import discard, use_headroom


def _key_of(actor_id: str) -> tuple[bytes, str]:
    return bytes.fromhex(actor_id) * 2, "deadline"


class Deadline:
    """The deadline of an actor's calls. Only the thread that runs the methods uses it."""

    def __init__(self, handle: Handle, key: str, actor_id: str, seconds: float) -> None:
        self._handle, self._key, self._seconds = handle, key, seconds
        self._progress, self._progress_key = cached_region(handle, PROGRESS), _key_of(actor_id)
        self._pid, self._end = os.getpid(), math.inf
        self._report = create_report()
        if self._report is not None:
            self._report.watch()

    def start(self) -> None:
        """Start the time of a call or a batch, or raise StoreFullError."""
        self._end = time.monotonic() + self._seconds
        entry = self._pid, self._end, self._seconds
        use_headroom(self._handle, self._progress.put, self._progress_key, entry)

    def stop(self) -> None:
        """End that time. This does not return if it was exceeded."""
        end, self._end = self._end, math.inf
        discard(self._progress, self._progress_key)
        if time.monotonic() > end:
            _kill(self._handle, self._key, process_self(), self._seconds, "")


def enforce_deadline(handle: Handle, key: str, record: Resident) -> None:
    """Kill an actor's live process if its call is late."""
    now = time.monotonic()
    pid, end, seconds = cached_region(handle, PROGRESS).get(_key_of(record.id), (0, 0, 0))
    if pid == record.process[0] and now > end:
        stack = WorkerStack(pid)
        stack.capture()
        _kill(handle, key, record.process, seconds, stack.describe())


def _kill(handle: Handle, key: str, process: Process, seconds: float, stack: str) -> None:
    try:
        while True:
            record, version = registry.read(handle, key)
            if record is None or record.find_timeout(process[0]):
                return
            timeouts = (*record.timeouts, (process[0], seconds, stack))[-registry.EXITS_RETAINED :]
            if registry.write(handle, key, version, record._replace(timeouts=timeouts)):
                text = "the actor of %s (pid %d) is killed: a call has exceeded task_timeout=%g"
                warn(text, record.title, process[0], seconds)
                return
    finally:
        registry.kill(process)
