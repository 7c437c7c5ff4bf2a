"""The byte limit on the tasks that `map(buffersize=...)` submits before their results are taken.

The caller serializes all calls on one instance.
"""

from __future__ import annotations

from typing import Any

from dsm_native._native.tasks.worker_channel import AHEAD_BYTES


class ReadAhead:
    """Counts the arguments of unfinished tasks, and estimates the results that will be unread.

    Args:
        least: The number of tasks that is admitted whatever their size, to keep the workers busy.
    """

    def __init__(self, least: int) -> None:
        self.least = least
        self.result_bytes: int | None = None  # of recent results; None before the first
        self._unfinished: set[Any] = set()
        self._argument_bytes = 0

    def add(self, future: Any) -> None:
        """Count a task that has been submitted."""
        self._unfinished.add(future)
        self._argument_bytes += future._argument_bytes

    def settle(self, future: Any) -> None:
        """Count a task as finished. Call this before its result is read."""
        if future in self._unfinished:
            self._unfinished.remove(future)
            self._argument_bytes -= future._argument_bytes
            self.result_bytes = max(future._result_bytes(), (self.result_bytes or 0) * 7 // 8)

    def is_full(self, unread: int) -> bool:
        """Return whether another task must wait, with `unread` results yet to be taken."""
        is_starting = self.result_bytes is None and len(self._unfinished) <= 8 * self.least
        if is_starting or self._exceeds(unread):
            for future in [one for one in self._unfinished if one.done()]:
                self.settle(future)
        return self._exceeds(unread)

    def _exceeds(self, unread: int) -> bool:
        if max(unread, len(self._unfinished)) < self.least:
            return False
        return self._argument_bytes + unread * (self.result_bytes or 0) >= AHEAD_BYTES
