"""Distinguishes a blocked worker from one that is busy, stopped or waiting for a CPU."""

from __future__ import annotations

from dsm_native._native import steady_time as time
from dsm_native._native.lifetime.proc import Stat

STEP_SECONDS_MAX = 0.6  # after a longer gap between readings, the reader itself was paused


class SleepClock:
    """Adds up the intervals in which a process sleeps and none of its threads uses CPU time."""

    def __init__(self) -> None:
        self._sample: int | None = None  # the CPU time, if the process was asleep
        self._sample_time = self._seconds = 0.0

    def read(self, pid: int) -> float:
        """Take a sample, and return the seconds."""
        try:
            stat = Stat(pid)
            sample = stat.cpu_time if stat.state == "S" else None
        except OSError:
            sample = None
        now = time.monotonic()
        if sample is not None and sample == self._sample:
            self._seconds += min(now - self._sample_time, STEP_SECONDS_MAX)
        self._sample, self._sample_time = sample, now
        return self._seconds
