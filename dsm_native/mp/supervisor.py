"""The processes, threads and memory files behind a pool or an executor.

Three daemon threads run until the queue stops. The feeder and the collector belong to the queue
(`_native/tasks/call_owner.pxi`). The watcher replaces workers, enforces timeouts and finally frees
the files. None of them refers to the pool, so an unused pool can be collected.
"""

from __future__ import annotations

import os
import pickle
import resource
import select
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from dsm_native import exceptions
from dsm_native._base.threads import green
from dsm_native._native.tasks.call_queue import OwnerEnd
from dsm_native._native.tasks.spool import Spool, open_memory_file
from dsm_native._typing import TYPE_CHECKING, Any
from dsm_native.mp.calls import dump_call
from dsm_native.mp.descriptors import Descriptor
from dsm_native.mp.worker import Program

if TYPE_CHECKING:
    from dsm_native.nodes.restart import Restarts

RESULT_FILES_MAX = 8  # more workers share files, at the cost of taking turns to write
SPOOL_BYTES = 1 << 44  # the part of a sparse file that belongs to one worker
POLL_SECONDS = 0.5  # a worker's own child can keep its sentinel open
EXIT_SECONDS = 0.05  # for an idle worker to flush its output before it is terminated
UNKNOWN_EXIT = 255  # also reported for a live worker if the fork server has died


class Place:
    """The state of one worker across its processes."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.process: Any = None
        self.start_time: float | None = None  # when the next process is due
        self.restarts: Restarts | None = None  # only after a failed start, as it is slow to import
        self.has_expired = False


class Supervisor:
    """Keeps up to `count` workers running.

    Args:
        create_process: Takes `target` and `args`, and returns a process that has not started.
        slots: The most calls that are sent and unfinished.
    """

    def __init__(
        self, create_process: Callable[..., Any], program: Program, count: int, slots: int
    ) -> None:
        self._create_process, self._program = create_process, program
        self._count, self._slots = count, slots
        can_share = resource.getrlimit(resource.RLIMIT_FSIZE)[0] == resource.RLIM_INFINITY
        files = min(count, RESULT_FILES_MAX) if can_share else count
        self._calls, *self._results = (Descriptor(open_memory_file()) for _ in range(1 + files))
        spools = [Spool(file.fileno(), start) for file, start in map(self._locate, range(count))]
        self.queue = OwnerEnd(
            self._calls.fileno(), count, slots, spools, dump_call, program.errors, program.retries
        )
        self.queue.has_greenlets = green()
        self._wakeup_reader, self._wakeup_writer = map(
            Descriptor, os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        )
        self.processes: list[Any] = []
        self.places: list[Place] = []
        self.threads: list[threading.Thread] = []
        self._lock = threading.RLock()  # orders starts and wake-ups against the end
        self._pid = os.getpid()
        self._abandoned_at: int | None = None  # the number of jobs when the last worker failed
        self._is_stopped = False

    def _locate(self, index: int) -> tuple[Descriptor, int]:
        part, file = divmod(index, len(self._results))
        return self._results[file], part * SPOOL_BYTES

    def add_workers(self, count: int) -> None:
        """Start more workers, and then the threads, so that the first forks copy none."""
        try:
            for _ in range(count):
                place = Place(len(self.places))
                self._start(place)
                self.places.append(place)
        finally:
            if self.threads:
                self._wake_watcher()
            elif self.places:
                self._start_threads()

    def _start_threads(self) -> None:
        roles = {"watcher": self._watch, "collector": self._collect, "feeder": self.queue.feed}
        for role, target in roles.items():
            thread = threading.Thread(target=target, name=f"dsm-pool-{role}", daemon=True)
            thread.start()
            self.threads.append(thread)

    def _start(self, place: Place) -> None:
        with self._lock:
            place.start_time, place.has_expired = None, False
            if self._is_stopped:
                return
            args = self._calls, (self._count, self._slots, place.index), *self._locate(place.index)
            target = self._program.run
            if self.queue.has_greenlets and threading.current_thread() in self.threads:
                target = self._program.run_without_inherited_greenlets
            process = self._create_process(target=target, args=args)
            process.start()
            place.process = process
            self.processes.append(process)

    # ---- the end ---------------------------------------------------------------------------------

    def _collect(self) -> None:
        self.queue.collect()
        self._suspend_if_forked()
        if not self._is_stopped:  # a finalizer may be joining this thread while it holds the lock
            self._stop()

    def _suspend_if_forked(self) -> None:
        # A greenlet continues in a forked child, where its exit would fail inside `threading`.
        if os.getpid() != self._pid:
            threading.Event().wait()

    def _stop(self) -> None:
        with self._lock:
            if not self._is_stopped:
                self._is_stopped = True
                self.queue.stop()
                self._wake_watcher()

    def _wake_watcher(self) -> None:
        with self._lock:
            if self._wakeup_writer.fileno() >= 0:
                os.write(self._wakeup_writer.fileno(), b"\0")

    def terminate(self) -> None:
        """End all workers without waiting for their calls."""
        if os.getpid() != self._pid:
            return
        self._stop()
        deadline = time.monotonic() + EXIT_SECONDS
        idle = []
        for place in self.places:
            if (process := place.process) is None:
                continue
            is_busy = self.queue.jobs and self.queue.is_busy(place.index)
            if self.queue.is_ready(place.index) and not is_busy:
                idle.append(process)
            else:
                process.terminate()
        for process in idle:
            if not _wait_readable([process.sentinel], deadline - time.monotonic()):
                process.terminate()
        if not self.threads and self._calls.fileno() >= 0:
            self._watch()
        self.join()

    def join(self) -> None:
        """Wait until the workers and threads have exited. The queue must be closed."""
        if os.getpid() != self._pid:
            return
        if threading.current_thread() not in self.threads:
            self.queue.release_roles()
        elif not self._is_stopped:
            raise RuntimeError("cannot join a pool in one of its own callbacks or iterators")
        for thread in self.threads:
            if thread is not threading.current_thread():
                thread.join()

    def _free_files(self) -> None:
        # Other children of this process may have inherited the descriptors.
        for file in (self._calls, *self._results):
            os.ftruncate(file.fileno(), self.queue.size if file is self._calls else 0)
            file.close()
        with self._lock:
            self._wakeup_writer.close()
            self._wakeup_reader.close()

    # ---- the watcher -----------------------------------------------------------------------------

    def _watch(self) -> None:
        wakeup, next_poll = self._wakeup_reader.fileno(), time.monotonic() + POLL_SECONDS
        while not self._is_stopped or any(place.process for place in self.places):
            seconds = min(self._start_due_workers(), self._enforce_timeout())
            running = {place.process.sentinel: place for place in self.places if place.process}
            readable = _wait_readable([wakeup, *running], seconds)
            self._suspend_if_forked()
            if wakeup in readable:
                os.read(wakeup, 4096)
            if polls := time.monotonic() >= next_poll:
                next_poll = time.monotonic() + POLL_SECONDS
            for sentinel, place in running.items():
                if sentinel in readable or (polls and place.process.exitcode is not None):
                    self._reap(place)
        self._free_files()

    def _start_due_workers(self) -> float:
        """Return the seconds until the next start."""
        if self._abandoned_at not in (None, self.queue.submitted):
            self._abandoned_at = None
            for place in self.places:
                place.restarts, place.start_time = None, 0.0
        for place in self.places:
            if place.start_time is not None and place.start_time <= time.monotonic():
                try:
                    self._start(place)
                except Exception as error:
                    self._handle_failed_start(place, 0, f"its start raised {error!r}", None)
        times = [place.start_time for place in self.places if place.start_time is not None]
        return min([POLL_SECONDS, *(due - time.monotonic() for due in times)])

    def _enforce_timeout(self) -> float:
        """Return the seconds until a call can expire."""
        seconds = min(POLL_SECONDS, self._program.task_timeout or POLL_SECONDS)
        for place in self.places if self._program.task_timeout else ():
            if place.process is not None and not place.has_expired:
                left = self.queue.expire(place.index, self._program.task_timeout)
                seconds = min(seconds, left)
                if left == 0:
                    place.has_expired = True
                    place.process.kill()
        return seconds

    def _reap(self, place: Place) -> None:
        process = place.process
        process.join()
        if process.exitcode == UNKNOWN_EXIT:
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        place.process = None
        if self._is_stopped:
            return
        self.processes.remove(process)
        if not self.queue.is_ready(place.index):
            ending = _describe_exit(process.exitcode)
            self._handle_failed_start(place, process.pid, ending, process.exitcode)
            return
        error = self._describe_loss(place, process) if self.queue.is_busy(place.index) else None
        self.queue.recover(place.index, pickle.dumps(error))
        place.restarts, place.start_time = None, 0.0

    def _describe_loss(self, place: Place, process: Any) -> BaseException:
        program = self._program
        attempts = f"on its last attempt (retries={program.retries})"
        if place.has_expired:
            message = f"a call ran for longer than task_timeout={program.task_timeout:g} {attempts}"
            return exceptions.TaskTimeoutError(
                message, process.pid, _describe_exit(-signal.SIGKILL)
            )
        ending = _describe_exit(process.exitcode)
        message = f"a call lost worker {process.pid} {attempts}: {ending}"
        return program.errors.for_lost_worker(message, process.pid, ending)

    def _handle_failed_start(self, place: Place, pid: int, ending: str, code: int | None) -> None:
        from dsm_native.nodes.restart import Restarts

        place.restarts = restarts = place.restarts or Restarts()
        restarts.record_exit(was_ready=False)
        if not restarts.has_given_up:
            place.start_time = time.monotonic() + restarts.pause
        elif not any(other.process or other.start_time is not None for other in self.places):
            self._abandoned_at = self.queue.submitted
            message = (
                f"cannot run a call: no worker of the pool becomes ready (the last one: "
                f"{ending}); standard error shows the exception of an initializer or an import"
            )
            self.queue.fail_jobs(self._program.errors.for_lost_worker(message, pid, ending))


def _describe_exit(code: int | None) -> str:
    from dsm_native.nodes.restart import describe_exit

    return describe_exit(code) or "its exit status is unknown"


def _wait_readable(descriptors: list[int], seconds: float) -> list[int]:
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poller.poll(max(seconds, 0) * 1000)]
