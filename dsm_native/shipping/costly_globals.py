"""Warns when a program spends much of its time on checking a global of its task functions."""

from __future__ import annotations

from typing import Any

from dsm_native._base.log import warn
from dsm_native._native import steady_time as time

CALLS_MIN = 10
SPENT_S_MIN = 0.5
SHARE_MIN = 0.3  # of the time since the first of those calls
SENDING_FACTOR_MAX = 50  # how much slower than its digest the sending of a global can be
CALL_S_MIN = 0.0005  # a quicker call is not counted


class CostMeter:
    """Sums the CPU time that one submitter takes to prepare functions. A race loses a sample."""

    def __init__(self) -> None:
        self._calls, self._spent_s, self._started = 0, 0.0, 0.0
        self._has_searched: set[str] = set()  # by the name of the function

    def add(self, seconds: float, name: str, parts: list[Any], extension: Any) -> None:
        """Count the preparation of the function that consists of `parts`."""
        if not self._calls:
            self._started = time.monotonic() - seconds
        self._calls, self._spent_s = self._calls + 1, self._spent_s + seconds
        if self._calls < CALLS_MIN or self._spent_s < SPENT_S_MIN:
            return
        each_s = self._spent_s / self._calls
        dominates = self._spent_s > (time.monotonic() - self._started) * SHARE_MIN
        self._calls, self._spent_s = 0, 0.0
        if dominates and name not in self._has_searched:
            from dsm_native.shipping.script_globals import time_globals

            self._has_searched.add(name)
            cost_s, culprit = max(time_globals(parts, extension), default=(0.0, ""))
            if cost_s > max(each_s / SENDING_FACTOR_MAX, CALL_S_MIN / 2):
                warn(
                    "each call of %s() takes %.0f ms to check the global %r for changes; pass it "
                    "once through initializer= and initargs=, submit the calls as one map, or use "
                    "dsm_native.mp.Pool, which checks no globals",
                    name,
                    each_s * 1000,
                    culprit,
                    once=("costly global", culprit),
                )
