"""Starts nested tasks on a node that is running a task, because that task may wait for them.

A task never runs on the stack of another, which may hold locks that it needs. Each nested task gets
its own thread. There are about as many threads as nesting levels, because the next task starts only
when every running task is in one of these states:

  - It waits for tasks that it has submitted, by any means.
  - It has used no CPU for a while. It may be waiting for a child process, or for a lock whose
    holder waits for a task that has not started.

The deepest task starts first, since the others wait for it. While the main thread runs a task, the
thread that starts nested tasks reads the node's mailboxes.

A kill ends all threads. A task with a timeout therefore runs in a deputy process (deputies.py) if
the node has other tasks. While it runs in the node itself, other nodes' subtasks are declined. So
are those with another directory or other variables, which otherwise get a deputy too.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from dsm_native._base.threads import Thread
from dsm_native._base.workers import memory_limit
from dsm_native._native import steady_time as time
from dsm_native._native.lifetime.proc import Stat
from dsm_native._native.tasks.task_lock import guard_class
from dsm_native._native.tasks.worker_channel import Task
from dsm_native._native.tasks.worker_endpoint import WorkerEndpoint
from dsm_native._store import attached
from dsm_native._tasks.nodes import preparation
from dsm_native._tasks.nodes.strays import kill_strays
from dsm_native._tasks.scheduling.interrupts import Interrupts
from dsm_native._tasks.scheduling.orphans import Orphans
from dsm_native.exceptions import ClosedError, UsageError

DEPTH_MAX = 100
GRACE_S = 0.002  # a task that has just submitted may not be waiting yet
STALL_S = 0.1  # without CPU use before a task counts as blocked, per running task
BUSY_SLICES, IDLE_SLICES = 10, 20  # between checks, while the main thread runs a task or none
ORPHAN_GRACE_S = 0.4


@guard_class
class Run:
    """A task that runs on this node, and the tasks that it has submitted."""

    def __init__(self, depth: int, serial: int = 0, thread: int | None = None) -> None:
        self.depth, self.serial = depth, serial
        self.thread = thread  # the native thread id
        self.entry: Any = None  # identifies the task, unless the main thread runs it
        self.deputy = 0  # the pid of the process that runs the task, if that is another one
        self.waits = 0  # the threads of that process that wait for subtasks
        self.submitted: deque[Task] = deque()
        self.awaited: deque[Task] = deque()  # those for which the program's exit waits
        self._used, self._since = "", 0.0  # the CPU time, and when it last increased

    def add(self, task: Task) -> None:
        """Record a task that this one has submitted."""
        task.depth, task.siblings = self.depth + 1, self.submitted
        self.submitted.append(task)

    def forget_submitted(self) -> None:
        """Drop the recorded tasks, before the thread runs its next one."""
        self.submitted.clear()

    def is_blocked(self, stall_s: float) -> bool:
        """Return whether the task has unfinished subtasks, or has used no CPU for `stall_s`."""
        while self.submitted and self.submitted[0].receiver is None:
            self.submitted.popleft()
        if self.submitted or self.waits:
            return True
        used, now = _cpu_time(self.deputy or f"self/task/{self.thread}"), time.monotonic()
        if used != self._used:
            self._used, self._since = used, now
        return now - self._since >= stall_s


class Subtasks:
    """The task threads of one node process. Any thread of a task may call `register`."""

    def __init__(self, endpoint: WorkerEndpoint) -> None:
        self._endpoint = endpoint
        self.pid = os.getpid()
        self.is_deputy = endpoint.relay is not None
        self.interrupts = Interrupts(endpoint)
        self.orphans = Orphans(endpoint.handle)
        self.leaving = False  # whether the process is to be replaced when its tasks finish
        self.timed_count = 0  # of the submitted tasks that have a timeout
        self._main = Run(0)
        self._main_thread = threading.main_thread().native_id
        self._runs: list[Run] = []  # the tasks that have their own threads
        self._orphan = (0, 0.0)  # the latest task that was interrupted, and when
        self._local = threading.local()
        Thread(self._serve_nested, name="dsm subtasks").start()

    def _main_run(self) -> Run:
        """Return the main thread's task. Threads that a task has started count as that task."""
        if self._main.serial != self._endpoint.task:
            self._endpoint.parents.discard(self._main)  # a thread has outlived its task
            self._main = Run(self._endpoint.depth, self._endpoint.task, self._main_thread)
        return self._main

    def current_run(self) -> Run:
        """Return the task that the calling thread runs."""
        return getattr(self._local, "run", None) or self._main_run()

    def commit_result(self) -> bool:
        """See the function `commit_result`."""
        run = self.current_run()
        run.awaited.clear()  # no exit waits for a detached task
        return self._endpoint.commit(run.entry)

    def note_awaited(self, task: Task) -> None:
        """Record a subtask that must finish even if the calling task returns first."""
        run = self.current_run()
        with contextlib.suppress(IndexError):
            while (first := run.awaited.popleft()).receiver is None:
                pass
            run.awaited.appendleft(first)
        run.awaited.append(task)
        self._endpoint.parents.add(run)

    def record_orphans(self) -> None:
        """Announce the unfinished subtasks of the calling task, which has returned."""
        run = self.current_run()
        self._endpoint.parents.discard(run)
        tasks, run.awaited = run.awaited, deque()
        is_stopped = run is self._main and self._endpoint.unwanted()
        if tasks and not is_stopped and preparation.submitter is not None:
            futures = [future for task in tasks.copy() if (future := task.receiver) is not None]
            self.orphans.add(preparation.submitter.token, futures)

    @property
    def depth(self) -> int:
        """The nesting depth of the task that the calling thread runs."""
        return self.current_run().depth

    def register(self, tasks: Iterable[Task]) -> Iterator[Task]:
        """Record tasks that the calling task submits.

        Raises:
            UsageError: If the nesting is too deep. No task has been created at that point.
        """
        run = self.current_run()
        if run.depth >= DEPTH_MAX:
            raise UsageError(
                f"cannot submit a task on node {self._endpoint.node}: tasks are nested "
                f"{DEPTH_MAX} deep, which is the limit; reduce the depth of the recursion"
            )
        return self._record(run, tasks)

    def _record(self, run: Run, tasks: Iterable[Task]) -> Iterator[Task]:
        try:
            for task in tasks:  # a map creates its tasks here, which may raise
                run.add(task)
                self.timed_count += task.timeout > 0
                yield task
        finally:
            self._endpoint.call()

    @property
    def node(self) -> int:
        """The number of this process's node."""
        return self._endpoint.node

    @property
    def idle(self) -> bool:
        """Whether no thread other than the main thread is running a task, and no orphan is left."""
        return not self._runs and not self.orphans.futures

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark the calling task as waiting, so that the node can start a task that it needs."""
        pause = self._endpoint.relay or self._endpoint.pause
        pause(True)
        try:
            yield
        finally:
            pause(False)

    def _serve_nested(self) -> None:
        try:
            while True:
                try:  # noqa: SIM105 - suppress() needs memory
                    self._serve_once()
                except MemoryError:  # the running task has used up its memory limit
                    pass
        except ClosedError:
            pass  # the main thread ends the process

    def _serve_once(self) -> None:
        self._endpoint.await_call(BUSY_SLICES if self._endpoint.inside else IDLE_SLICES)
        self.interrupts.repeat_if_missed()
        if self.is_deputy:
            return  # its node does the rest
        self._end_orphan()
        self._endpoint.slow.check_processes()
        if self._endpoint.inside:
            time.sleep(GRACE_S)
        while self._endpoint.receive() or (self._endpoint.inside and self._endpoint.nested):
            if self._endpoint.nested and not (self._can_start() and self._start_deepest()):
                self._endpoint.await_call(1)

    def _end_orphan(self) -> None:
        """End the main thread's task if its submitter has died and so cannot cancel it."""
        if not self._endpoint.orphaned():
            return
        serial, now = self._endpoint.task, time.monotonic()
        if self._orphan[0] != serial:
            self._orphan = serial, now
            self.interrupts.send()
        elif now - self._orphan[1] > ORPHAN_GRACE_S and self._endpoint.doom_orphan(serial):
            end_at_once()

    def _can_start(self, excluded: Run | None = None) -> bool:
        """Return whether all running tasks other than `excluded` are waiting or blocked."""
        if not self._endpoint.inside:
            return False  # the main thread is about to take the next one
        stall_s = STALL_S * (1 + len(self._runs))
        return all(
            run.is_blocked(stall_s)
            for run in [self._main_run(), *self._runs]
            if run is not excluded
        )

    def _start_deepest(self) -> bool:
        entry = self._endpoint.deepest()
        if entry is None:
            return False
        run = Run(entry[0])
        memory_limit.enter(run, None)  # the limit of a waiting task does not apply to this one
        self._runs.append(run)
        Thread(self._run, (run, entry)).start()
        return True

    def _run(self, run: Run, entry: Any) -> None:
        self._local.run, run.thread = run, threading.get_native_id()
        try:
            while entry is not None:
                run.depth, run.entry = entry[0], entry
                self._endpoint.run_now(entry)
                run.forget_submitted()
                entry = self._endpoint.deepest() if self._can_start(run) else None
        except ClosedError:
            pass  # the main thread ends the process
        finally:
            memory_limit.leave(run)
            self._runs.remove(run)
            self._endpoint.call()


def commit_result() -> bool:
    """Inside a task that stores its own outcome, end the attempt before that is stored.

    Returns:
        False if the task was interrupted or its sender has exited. After True, no timeout applies.
    """
    subtasks: Subtasks = attached.require_own()._subtasks
    return subtasks.commit_result()


def end_at_once() -> None:
    """Kill this node's process and the programs that its tasks have started."""
    with contextlib.suppress(MemoryError):  # a task has used up its limit
        kill_strays(include_own=True)
    if os.getpgrp() == os.getpid():
        os.killpg(0, signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


def _cpu_time(entry: int | str) -> str:
    """Return the CPU time of a process or thread in /proc, or "" if it cannot be read."""
    try:
        return str(Stat(entry).cpu_time)
    except OSError:  # the thread is not running, or no file descriptor is free
        return ""
