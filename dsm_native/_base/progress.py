"""A progress bar on standard error that shows the count, the total and the rate."""

from __future__ import annotations

import sys
from collections.abc import Callable

from dsm_native._native import steady_time as time

WIDTH = 30
INTERVAL_S = 0.1


class Bar:
    """A progress bar. As a context manager, it prints its final state and a newline on exit.

    A total of 0 is unknown. Only the count is then shown, until the block ends without an error.
    """

    def __init__(self, total: int, unit: str = "tasks") -> None:
        self.total = total
        self.unit = unit
        self.done = 0
        self._start = time.monotonic()
        self._drawn_at = 0.0
        self._width = 0  # of the last line, which the next one must cover

    def advance(self, steps: int) -> None:
        """Add finished steps, and redraw at most ten times per second."""
        self.done += steps
        now = time.monotonic()
        if now - self._drawn_at >= INTERVAL_S:
            self._drawn_at = now
            self._draw(now, self.done <= self.total != 0)

    def _draw(self, now: float, has_total: bool) -> None:
        count = str(self.done)
        if has_total:
            fraction = self.done / self.total if self.total else 1.0
            count = f"[{'#' * int(fraction * WIDTH):<{WIDTH}}] {self.done}/{self.total}"
        rate = self.done / max(now - self._start, 1e-9)
        line = f"{count} {self.unit}, {rate:,.0f}/s "
        sys.stderr.write(f"\r{line:<{self._width}}")
        sys.stderr.flush()
        self._width = len(line)

    def __enter__(self) -> Bar:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.total = self.done
        self._draw(time.monotonic(), kind is None or self.done <= self.total != 0)
        sys.stderr.write("\n")


def one_by_one(progress: Callable[[int], None]) -> Callable[[int], None]:
    """Return a function that takes a number of steps, and calls `progress(1)` for each."""

    def advance(steps: int) -> None:
        for _ in range(steps):
            progress(1)

    return advance
