"""The processes, threads and memory files behind a pool or an executor.

Three daemon threads run until the queue stops. The feeder and the collector belong to the queue
(`_native/mp/call_owner.pxi`). The watcher replaces workers, enforces timeouts and finally frees
the files. None of them refers to the pool, so an unused pool can be collected.
"""

from __future__ import annotations

import os
import pickle
import resource
import select
import signal
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress

from dsm_native._base.standard_streams import resetting_forked_buffers
from dsm_native._base.threads import green, importing
from dsm_native._base.workers.stacks import ANSWER_SECONDS
from dsm_native._native import steady_time as time
from dsm_native._native.mp.call_queue import SPOOL_BYTES, OwnerEnd, WorkerGauge
from dsm_native._native.mp.spool import Spool, open_memory_file
from dsm_native.mp._deaths import Death, DeathLog
from dsm_native.mp._descriptors import Descriptor
from dsm_native.mp._preparer import Preparer
from dsm_native.mp._sleep_clock import SleepClock
from dsm_native.mp._stacks import collect_stacks
from dsm_native.mp._worker import Program

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from dsm_native._base.workers.restart import Restarts
    from dsm_native.mp._report import PoolReport

RESULT_FILES_MAX = 8  # more workers share files, at the cost of taking turns to write
POLL_SECONDS = 0.5  # a worker's own child can keep its sentinel open
EXIT_SECONDS = 0.05  # for an idle worker to flush its output before it is terminated
RESTART_SECONDS = 1.0  # between the starts of a worker that keeps failing
STUCK_SECONDS = 10.0  # that a starting replacement may sleep while `join` and calls wait for it
STUCK_FACTOR = 3  # it also gets this multiple of the longest successful start
UNKNOWN_EXIT = 255  # also reported for a live worker if the fork server has died


class Place:
    """The state of one worker across its processes."""

    def __init__(self, index: int, gauge: WorkerGauge) -> None:
        self.index, self.gauge = index, gauge
        self.pid = 0  # of the latest process
        self.process: Any = None
        self.start_time: float | None = None  # when the next process is due
        self.restarts: Restarts | None = None  # only after a failed start, as it is slow to import
        self.has_given_up = False  # so many starts have failed that no call should wait for it
        self.is_replacement = False  # the previous process that was ready has died
        self.earlier_start_seconds = 0.0  # the gauge's total before the current process
        self.sleep_clock = SleepClock()  # of the current process
        self.kill_time: float | None = None  # set once its call has expired


class Supervisor:
    """Keeps up to `count` workers running.

    Args:
        create_process: Takes `target` and `args`, and returns a process that has not started.
        slots: The most calls that are sent and unfinished.
    """

    def __init__(
        self,
        create_process: Callable[..., Any],
        program: Program,
        preparer: Preparer,
        count: int,
        slots: int,
    ) -> None:
        self._create_process, self._program = create_process, program
        self.preparer, self._count, self._slots = preparer, count, slots
        can_share = resource.getrlimit(resource.RLIMIT_FSIZE)[0] == resource.RLIM_INFINITY
        files = min(count, RESULT_FILES_MAX) if can_share else count
        self._calls, *self._results = (Descriptor(open_memory_file()) for _ in range(1 + files))
        spools = [Spool(file.fileno(), start) for file, start in map(self._locate, range(count))]
        self.queue = OwnerEnd(
            self._calls.fileno(),
            count,
            slots,
            spools,
            program.errors,
            program.retries,
            preparer.dump_refused,
            green(),
        )
        self._supervision = self.queue.supervision
        self._wakeup_reader, self._wakeup_writer = map(
            Descriptor, os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        )
        self.processes: list[Any] = []
        self.places: list[Place] = []
        self._roles: dict[str, threading.Thread] = {}
        self._lock = threading.RLock()  # orders starts and wake-ups against the end
        self._pid = os.getpid()
        self._abandoned_at: int | None = None  # the number of jobs when the last worker failed
        self._is_stopped = self._is_joining = False
        self._deaths = DeathLog()
        self._longest_start = 0.0

    @property
    def threads(self) -> list[threading.Thread]:
        """The threads that have started."""
        return [*self._roles.values()]

    def _locate(self, index: int) -> tuple[Descriptor, int]:
        part, file = divmod(index, len(self._results))
        return self._results[file], part * SPOOL_BYTES

    def add_workers(self, count: int) -> None:
        """Start more workers, and then the threads, so that the first forks copy none."""
        if not self.places:
            self.preparer.script.record_start()
        try:
            for _ in range(count):
                place = Place(len(self.places), WorkerGauge(self.queue, len(self.places)))
                try:
                    self._start(place)
                finally:
                    if place.process is not None:  # also if Ctrl-C has followed its start
                        self.places.append(place)
        finally:
            if self.threads:
                self._wake_watcher()
            elif self.places:
                try:
                    self._start_threads()
                except BaseException:  # after Ctrl-C, an executor must still work
                    self._start_threads()
                    raise

    def _start_threads(self) -> None:
        roles = {
            "watcher": self._watch,
            "collector": self._collect,
            "feeder": self.queue.sender.feed,
        }

        def run(role: str) -> None:
            # An interrupted `start` may have created a thread, so two can compete for a role.
            if self._roles.setdefault(role, own := threading.current_thread()) is own:
                roles[role]()

        for role in [one for one in roles if one not in self._roles]:
            thread = threading.Thread(target=run, args=[role], name=f"dsm-pool-{role}", daemon=True)
            thread.start()
            self._roles.setdefault(role, thread)

    def _start(self, place: Place) -> None:
        with self._lock:
            place.start_time = place.kill_time = None
            if self._is_stopped:
                return
            args = self._calls, (self._count, self._slots, place.index), *self._locate(place.index)
            target = self._program.run
            is_background = threading.current_thread() in self.threads
            if self.queue.receiver.has_greenlets and is_background:
                target = self._program.run_without_inherited_greenlets
            process = self._create_process(target=target, args=args)
            place.earlier_start_seconds = place.gauge.read_seconds()["starting"]
            place.sleep_clock = SleepClock()
            place.gauge.record_start()
            try:
                with resetting_forked_buffers() if is_background else nullcontext():
                    self._program.start_worker(process, self._count)
            except BaseException:
                if process.pid is not None:  # a later step has failed
                    process.kill()
                    process.join()
                raise
            place.pid, place.process = process.pid, process
            self.processes.append(process)

    def measure(self) -> PoolReport:
        """Return the measurements so far."""
        with importing:
            from dsm_native.mp._report import measure_pool  # dataclasses are slow to import

        self.queue.check_process()
        self._record_cpu_times()
        pids = [place.pid for place in self.places]
        return measure_pool(
            self.queue,
            pids,
            self._deaths.count,
            self._program.threads.count,
            self.preparer.bytes_written,
        )

    def _record_cpu_times(self) -> None:
        # A worker records its own only between calls, and may be killed during a long one.
        for place in self.places:
            if place.process is not None:
                place.gauge.record_cpu_time(place.pid)

    def collect_stacks(self) -> str:
        """Describe what each worker is doing."""
        self.queue.check_process()
        pids = {place.index: place.pid for place in self.places if place.process}
        return collect_stacks(self.queue, pids)

    # ---- the end ---------------------------------------------------------------------------------

    def _collect(self) -> None:
        self.queue.receiver.collect()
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
        self._record_cpu_times()
        deadline = time.monotonic() + EXIT_SECONDS
        idle = []
        for place in self.places:
            if (process := place.process) is None:
                continue
            is_busy = self.queue.jobs and self._supervision.is_busy(place.index)
            if self._supervision.is_ready(place.index) and not is_busy:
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
            self.queue.receiver.release_roles()
        elif not self._is_stopped:
            raise RuntimeError("cannot join a pool in one of its own callbacks or iterators")
        self._is_joining = True
        self.queue.drain()
        for thread in self.threads:
            if thread is not threading.current_thread():
                thread.join()

    def _free_files(self) -> None:
        self.preparer.close()
        # Other children of this process may have inherited the descriptors.
        self.queue.free_messages()
        self._calls.close()
        for file in self._results:
            os.ftruncate(file.fileno(), 0)
            file.close()
        with self._lock:
            self._wakeup_writer.close()
            self._wakeup_reader.close()

    # ---- the watcher -----------------------------------------------------------------------------

    def _watch(self) -> None:
        wakeup, next_poll = self._wakeup_reader.fileno(), time.monotonic() + POLL_SECONDS
        while not self._is_stopped or any(place.process for place in self.places):
            self._deaths.flush()
            self._end_stuck_replacements()
            seconds = min(self._start_due_workers(), self._enforce_timeout())
            running = {place.process.sentinel: place for place in self.places if place.process}
            readable = _wait_readable([wakeup, *running], seconds)
            self._suspend_if_forked()
            if readable or self.queue.jobs:
                self._record_cpu_times()
            if wakeup in readable:
                os.read(wakeup, 4096)
            if polls := time.monotonic() >= next_poll:
                next_poll = time.monotonic() + POLL_SECONDS
            for sentinel, place in running.items():
                if sentinel in readable or (polls and place.process.exitcode is not None):
                    self._reap(place)
        self._program.close()
        self._free_files()
        self._deaths.flush(is_final=True)

    def _start_due_workers(self) -> float:
        """Return the seconds until the next start."""
        if self._abandoned_at not in (None, self.queue.submitted):
            self._abandoned_at = None
            for place in self.places:
                place.restarts, place.has_given_up = None, False
                place.start_time = None if place.process else 0.0
        for place in self.places:
            if place.start_time is not None and place.start_time <= time.monotonic():
                try:
                    self._start(place)
                except Exception as error:
                    place.gauge.record_exit()
                    self._deaths.add(f"cannot start a worker: {error!r}")
                    self._handle_failed_start(place, 0, f"its start raised {error!r}", None)
        times = [place.start_time for place in self.places if place.start_time is not None]
        return min([POLL_SECONDS, *(due - time.monotonic() for due in times)])

    def _enforce_timeout(self) -> float:
        """Return the seconds until a call can expire."""
        seconds = min(POLL_SECONDS, self._program.task_timeout or POLL_SECONDS)
        for place in self.places if self._program.task_timeout else ():
            if place.process is not None and place.kill_time is None:
                left = self._supervision.expire(place.index, self._program.task_timeout)
                seconds = min(seconds, left)
                if left == 0:
                    version = place.gauge.stacks.request(place.pid, then_die=True)
                    grace = 0 if version is None else ANSWER_SECONDS
                    place.kill_time = time.monotonic() + grace
            if place.process and place.kill_time and place.kill_time <= time.monotonic():
                place.process.kill()
        return seconds

    def _end_stuck_replacements(self) -> None:
        """Let the pool end although an initializer blocks when it runs once more than planned."""
        if not self.queue.is_closed:
            return
        unready = [
            place
            for place in self.places
            if place.process
            and self._is_unplanned(place)
            and not self._supervision.is_ready(place.index)
        ]
        if self._is_stopped:
            for place in unready:
                place.process.kill()
        elif self._is_joining and self._has_death_caused_the_wait():
            limit = STUCK_SECONDS + STUCK_FACTOR * self._longest_start
            stuck = [place for place in unready if place.sleep_clock.read(place.pid) > limit]
            if stuck and all(place in stuck or self._keeps_failing(place) for place in self.places):
                ending = f"it was still starting after {stuck[-1].gauge.read_phase()[1]:.0f} s"
                self._fail_jobs(stuck[-1].pid, ending, "its initializer may not work twice")

    def _is_unplanned(self, place: Place) -> bool:
        return place.is_replacement  # no other worker, whose initializer may be its whole work

    def _has_death_caused_the_wait(self) -> bool:
        # Until a start has succeeded, an original worker may only be taking its usual time.
        losses = [place.is_replacement or place.restarts is not None for place in self.places]
        return any(losses) if self._longest_start else all(losses)

    def _keeps_failing(self, place: Place) -> bool:
        return place.has_given_up and not self._supervision.is_ready(place.index)

    def _reap(self, place: Place) -> None:
        process = place.process
        process.join()
        if process.exitcode == UNKNOWN_EXIT:
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        place.process = None
        if self._is_stopped:
            place.gauge.record_exit()
            return
        self.processes.remove(process)
        has_retired = place.gauge.read_phase()[0] == "absent"
        is_isolated = self._supervision.catch_up(place.index)
        call = self._supervision.find_call(place.index)
        timeout = self._program.task_timeout if place.kill_time else 0
        death = Death(place.pid, process.exitcode, place.gauge, call, is_isolated, timeout)
        place.gauge.record_exit()
        error = None if has_retired else self._handle_death(place, death)
        if not self._supervision.is_ready(place.index):
            self._handle_failed_start(place, death.pid, death.ending, death.code)
            return
        self._supervision.recover(place.index, pickle.dumps(error))
        start_seconds = place.gauge.read_seconds()["starting"] - place.earlier_start_seconds
        self._longest_start = max(self._longest_start, start_seconds)
        place.restarts, place.has_given_up, place.start_time = None, False, 0.0
        place.is_replacement = not has_retired

    def _handle_death(self, place: Place, death: Death) -> BaseException | None:
        """Decide on a retry, log the death, and return the error of a call that gets none."""
        if death.call is None and death.is_interrupted:  # the user knows, and no work is lost
            self._deaths.count += 1
            return None
        if not self._supervision.is_ready(place.index):
            self._deaths.add(f"{death}{death.stack}")
            return None
        is_retried, obstacle = False, "Ctrl-C prevents a retry" if death.is_interrupted else ""
        if death.has_quit and not obstacle:
            obstacle = "the call ended its worker, as with sys.exit, which prevents a retry"
        try:
            is_retried = not obstacle and self._supervision.prepare_retry(place.index)
        except BaseException as error:
            obstacle = f"pickling it for a retry raised {error!r:.500}"
        sequel = death.describe_sequel(is_retried)
        self._deaths.add(f"{death}. {sequel}.{death.stack * is_retried}", is_retried)
        if is_retried or death.call is None:
            return None
        self._supervision.forbid_retry(place.index)
        return _create_error(death.create_error, self._program, obstacle, summary=str(death))

    def _handle_failed_start(self, place: Place, pid: int, ending: str, code: int | None) -> None:
        try:
            from dsm_native._base.workers.restart import Restarts
        except (OSError, ImportError):  # no descriptor is free
            place.has_given_up, pause = True, RESTART_SECONDS
        else:
            place.restarts = restarts = place.restarts or Restarts()
            restarts.record_exit(was_ready=False)
            place.has_given_up, pause = restarts.has_given_up, min(restarts.pause, RESTART_SECONDS)
        place.start_time = time.monotonic() + pause
        if self._abandoned_at is None and all(map(self._keeps_failing, self.places)):
            self._abandoned_at = self.queue.submitted
            hint = "standard error shows the exception of an initializer or an import"
            self._fail_jobs(pid, ending, hint if pid else "check the limits that `ulimit -a` shows")

    def _fail_jobs(self, pid: int, ending: str, hint: str) -> None:
        message = (
            f"cannot run a call: no worker of the pool becomes ready (the last one: {ending}); "
            f"{hint}"
        )
        create = self._program.errors.for_lost_worker
        self.queue.fail_jobs(_create_error(create, message, pid, ending, summary=message))


def _create_error(create: Callable[..., BaseException], *args: Any, summary: str) -> BaseException:
    try:
        return create(*args)
    except (OSError, ImportError) as error:  # no descriptor is free to import its base class
        error.add_note(summary)
        return error


def _wait_readable(descriptors: list[int], seconds: float) -> list[int]:
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poller.poll(max(seconds, 0) * 1000)]
