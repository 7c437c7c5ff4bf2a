"""Finds workers whose native threads compete for the CPUs, or were lost in a fork.

Only a pool's watcher thread uses this, once the pool has had work for a while. It reads /proc for
a few workers at a time, and never interrupts one. Where /proc refuses, it finds nothing.
"""

from __future__ import annotations

import os
from _io import open  # noqa: A004 - tests replace the built-in name
from contextlib import suppress

from dsm_native._base.cgroups import processors
from dsm_native._lifetime.proc import Stat, list_mappings, list_numbers
from dsm_native._native import steady_time as time
from dsm_native._native.tasks.call_queue import WorkerGauge
from dsm_native.mp.deaths import log_warning

WORKERS_MAX = 3  # that one check reads
INTERVALS = 4  # between checks, for which a symptom must last
BUSY_SHARE = 0.4  # of an interval, in which a busy thread runs or waits for a CPU
DELAYED_SHARE = 0.15  # of an interval, in which a delayed thread waits for a CPU
IDLE_SECONDS = 0.002  # of CPU time in an interval

_COMPETITION = (
    "the workers' native threads compete for the CPUs (about {threads} busy threads, CPUs: {cpus})"
    ", which can make a pool slower than a loop. Pass threads_per_worker=1 to the pool. If a "
    "library creates the pool, set OMP_NUM_THREADS=1 before Python starts."
)
_HANG = (
    "worker {pid} hangs in GNU OpenMP. It waits for threads that its parent had started, for "
    "example to fit or run a model, and that a fork does not copy. {remedy}"
)


class ThreadWatch:
    """Logs each of the two findings once per process.

    Args:
        is_limited: Whether the program has passed `threads_per_worker`.
    """

    def __init__(self, is_limited: bool) -> None:
        self.threads_compete = False
        self._is_limited = is_limited
        self._samples: dict[int, _Sample] = {}
        self._suspicion = 0  # the recent intervals in which threads may have competed
        self._idle: dict[int, tuple[float, int]] = {}  # CPU seconds and idle intervals, by pid
        self._innocent_addresses: set[int] = set()  # of system calls outside OpenMP

    def check(self, gauges: dict[int, WorkerGauge]) -> None:
        """End an interval. `gauges` has the live workers by pid, with current CPU times."""
        phases = {pid: gauge.read_phase()[0] for pid, gauge in gauges.items()}
        active = {pid: gauges[pid] for pid in gauges if phases[pid] not in ("absent", "waiting")}
        with suppress(OSError, ValueError):
            self._check_hangs(active)
        if not self.threads_compete:
            with suppress(OSError, ValueError):
                self._check_competition({p: active[p] for p in active if phases[p] != "starting"})

    def _check_competition(self, gauges: dict[int, WorkerGauge]) -> None:
        earlier, is_detailed = self._samples, self._suspicion >= INTERVALS - 2
        self._samples = {p: _Sample(p, gauges[p], is_detailed) for p in [*gauges][:WORKERS_MAX]}
        pairs = [(now, earlier[pid]) for pid, now in self._samples.items() if pid in earlier]
        if not any(now.is_delayed_beside_threads(then) for now, then in pairs):
            self._suspicion = max(0, self._suspicion - bool(pairs))
            return
        self._suspicion += 1
        if self._suspicion < INTERVALS:
            return
        self._suspicion = 0
        native = sum(now.count_busy_threads(then) for now, then in pairs)
        threads, cpus = round(len(gauges) * (1 + native / len(pairs))), processors()
        if native and threads > cpus:
            if not self._is_limited:
                log_warning(_COMPETITION.format(threads=threads, cpus=cpus), once=_COMPETITION)
            self.threads_compete = True

    def _check_hangs(self, gauges: dict[int, WorkerGauge]) -> None:
        earlier, self._idle = self._idle, {}
        for pid, gauge in gauges.items():
            (before, intervals), now = earlier.get(pid, (0.0, 0)), gauge.cpu_seconds
            self._idle[pid] = now, intervals + 1 if now - before < IDLE_SECONDS else 0
        for pid in sorted(gauges, key=lambda pid: -self._idle[pid][1])[:WORKERS_MAX]:
            now, intervals = self._idle[pid]
            if intervals >= INTERVALS:
                self._idle[pid] = now, 0
                if self._waits_for_lost_threads(pid):
                    option = "Use" if self._is_limited else "Pass threads_per_worker=1, or use"
                    remedy = f'{option} a pool of mp.get_context("spawn").'
                    log_warning(_HANG.format(pid=pid, remedy=remedy), once=_HANG)

    def _waits_for_lost_threads(self, pid: int) -> bool:
        # The only blocking system call that libgomp makes without the C library is a futex wait.
        number, *_, counter = _read_words(pid, pid, "syscall")
        if (address := int(counter, 16)) in self._innocent_addresses:
            return False
        if not any(0 <= address - one.start < one.size for one in list_mappings("/libgomp", pid)):
            self._innocent_addresses.add(address)
            return False
        # Idle threads of other libraries also wait for a futex. Any other thread may be at work.
        calls = {_read_words(pid, thread, "syscall")[0] for thread in list_numbers(f"{pid}/task")}
        status = Stat(pid)
        return calls == {number} and status.state == "S" and status.is_forked


class _Sample:
    """The scheduler's times of a worker. Only a detailed sample lists its native threads."""

    def __init__(self, pid: int, gauge: WorkerGauge, is_detailed: bool) -> None:
        gauge.record_cpu_time(pid)
        self._time, self._total = time.monotonic(), gauge.cpu_seconds
        self._running, self._delay = _read_times(pid, pid)
        self._runnable: dict[int, float] = {}
        for thread in _list_native_threads(pid, gauge) if is_detailed else ():
            with suppress(OSError):  # it has exited
                self._runnable[thread] = sum(_read_times(pid, thread))

    def is_delayed_beside_threads(self, earlier: _Sample) -> bool:
        """Return whether the main thread has waited for a CPU while other threads have used one."""
        running, delay = self._running - earlier._running, self._delay - earlier._delay
        others = self._total - earlier._total - running
        return delay > DELAYED_SHARE * (self._time - earlier._time) and others > running / 4

    def count_busy_threads(self, earlier: _Sample) -> int:
        """Return the number of native threads that were busy since an earlier sample."""
        least = BUSY_SHARE * (self._time - earlier._time)
        return sum(
            seconds - earlier._runnable.get(thread, seconds) > least
            for thread, seconds in self._runnable.items()
        )


def _list_native_threads(pid: int, gauge: WorkerGauge) -> set[int]:
    threads = {*list_numbers(f"{pid}/task")} - {pid}
    memory = os.open(f"/proc/{pid}/mem", os.O_RDONLY)
    try:
        return threads - gauge.list_python_threads(memory)
    finally:
        os.close(memory)


def _read_times(pid: int, thread: int) -> tuple[float, float]:
    """Return the seconds that a thread has run, and that it has waited for a CPU."""
    running, delay, *_ = _read_words(pid, thread, "schedstat")
    return int(running) / 1e9, int(delay) / 1e9


def _read_words(pid: int, thread: int, name: str) -> list[bytes]:
    with open(f"/proc/{pid}/task/{thread}/{name}", "rb", buffering=0) as file:
        return file.read(256).split(b" ")
