"""Starts nested tasks on a node that is running a task, because that task may wait for them.

A task never runs on the stack of another, which may hold locks that it needs. Each nested task gets
its own thread. There are about as many threads as nesting levels, because the next task starts only
when every running task is in one of these states:

  - It waits for tasks that it has submitted, by any means.
  - It has used no CPU for a while. It may be waiting for a child process, or for a lock whose
    holder waits for a task that has not started.

The deepest task starts first, since the others wait for it. While the main thread runs a task, the
thread that starts nested tasks reads the node's mailboxes.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from dsm_native._base.threads import Thread
from dsm_native._native.worker_channel import Task
from dsm_native._native.worker_endpoint import WorkerEndpoint
from dsm_native.exceptions import ClosedError, UsageError

DEPTH_MAX = 100
GRACE_S = 0.002  # who has asked for something may not wait for it yet
STILL_S = 0.1  # without using the processor; as much again for each task that runs here already
IDLE_SLICES = 10
ORPHAN_GRACE_S = 0.4


class _Run:
    """A task that runs here, and what it has asked for."""

    def __init__(self, depth: int, serial: int = 0, thread: int | None = None) -> None:
        self.depth, self.serial = depth, serial
        self.thread = thread  # as the kernel numbers it
        self.asked: deque[Task] = deque()
        self._used, self._since = "", 0.0  # processor time, and when it last grew

    def stands(self, still_s: float) -> bool:
        """Whether something is not done that it has asked for, or it has not moved for so long."""
        while self.asked and self.asked[0].receiver is None:
            self.asked.popleft()
        if self.asked:
            return True
        used, now = _processor_time(self.thread), time.monotonic()
        if used != self._used:
            self._used, self._since = used, now
        return now - self._since >= still_s


class Subtasks:
    """The threads of one node process. `ask` is for any thread of a task."""

    def __init__(self, endpoint: WorkerEndpoint) -> None:
        self._endpoint = endpoint
        self.pid = os.getpid()
        self.leaving = False  # a new process is to take this one's place once its tasks are done
        self._main = _Run(0)
        self._main_thread = threading.main_thread().native_id
        self._runs: list[_Run] = []  # in threads of their own
        self._orphan = (0, 0.0)  # the latest task that was interrupted, and when
        self._mine = threading.local()
        Thread(self._help, name="dsm subtasks").start()

    def _main_run(self) -> _Run:
        """What the main thread is doing; threads that a task has started count as its own."""
        if self._main.serial != self._endpoint.task:
            self._main = _Run(self._endpoint.depth, self._endpoint.task, self._main_thread)
        return self._main

    @property
    def depth(self) -> int:
        """How many tasks wait for the one that the calling thread runs."""
        return (getattr(self._mine, "run", None) or self._main_run()).depth

    def ask(self, tasks: Iterable[Task]) -> Iterator[Task]:
        """A task submits these. UsageError, before the first one is made, when too many tasks wait
        for tasks."""
        run = getattr(self._mine, "run", None) or self._main_run()
        if run.depth >= DEPTH_MAX:
            raise UsageError(f"tasks wait for tasks {DEPTH_MAX} deep on node {self._endpoint.node}")
        return self._noted(run, tasks)

    def _noted(self, run: _Run, tasks: Iterable[Task]) -> Iterator[Task]:
        try:
            for task in tasks:  # those of a map are made here, and may fail to be
                task.depth = run.depth + 1
                run.asked.append(task)
                yield task
        finally:
            self._endpoint.call()

    @property
    def node(self) -> int:
        """The number of this process's node."""
        return self._endpoint.node

    @property
    def idle(self) -> bool:
        """Whether no thread but the main one is inside a task."""
        return not self._runs

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """While a task of this node waits for others: it has room for one that they need."""
        self._endpoint.pause(True)
        try:
            yield
        finally:
            self._endpoint.pause(False)

    def _help(self) -> None:
        try:
            while True:
                self._endpoint.await_call(IDLE_SLICES)
                self._end_orphan()
                self._endpoint.slow.look_around()
                time.sleep(GRACE_S)
                while self._endpoint.receive() or (self._endpoint.inside and self._endpoint.nested):
                    if self._endpoint.nested and not (self._there_is_room() and self._begin()):
                        self._endpoint.await_call(1)
        except ClosedError:
            pass  # the main thread ends the process

    def _end_orphan(self) -> None:
        """Ends the main thread's task if who asked for it is gone, and cannot (cancellation.py)."""
        if not self._endpoint.orphaned():
            return
        serial, now = self._endpoint.task, time.monotonic()
        if self._orphan[0] != serial:
            self._orphan = serial, now
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
        elif now - self._orphan[1] > ORPHAN_GRACE_S:
            end_at_once()

    def _there_is_room(self, but: _Run | None = None) -> bool:
        """Whether all tasks that run here, but for that one, wait or stand still."""
        if not self._endpoint.inside:
            return False  # the main thread is about to take the next one
        still_s = STILL_S * (1 + len(self._runs))
        return all(run.stands(still_s) for run in [self._main_run(), *self._runs] if run is not but)

    def _begin(self) -> bool:
        entry = self._endpoint.deepest()
        if entry is None:
            return False
        run = _Run(entry[0])
        self._runs.append(run)
        Thread(self._run, (run, entry)).start()
        return True

    def _run(self, run: _Run, entry: Any) -> None:
        self._mine.run, run.thread = run, threading.get_native_id()
        try:
            while entry is not None:
                run.depth = entry[0]
                self._endpoint.run_now(entry)
                run.asked.clear()
                entry = self._endpoint.deepest() if self._there_is_room(run) else None
        except ClosedError:
            pass  # the main thread ends the process
        finally:
            self._runs.remove(run)
            self._endpoint.call()


def end_at_once() -> None:
    """Kills this node's process and, with it, the programs that its tasks have started."""
    if os.getpgrp() == os.getpid():
        os.killpg(0, signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


def _processor_time(thread: int | None) -> str:
    """What a thread of ours has used; "" if that cannot be told."""
    try:
        with open(f"/proc/self/task/{thread}/stat") as file:
            return " ".join(file.read().rpartition(")")[2].split()[11:13])
    except OSError:  # it has not begun, or has ended, or we have no descriptor left to look
        return ""
