"""A progress bar on standard error that shows the count, the total and the rate."""

from __future__ import annotations

import sys
import time

WIDTH = 30
INTERVAL_S = 0.1


class Bar:
    """A progress bar. As a context manager, it prints its final state and a newline on exit."""

    def __init__(self, total: int, unit: str = "tasks") -> None:
        self.total = total
        self.unit = unit
        self.done = 0
        self._start = time.monotonic()
        self._drawn_at = 0.0

    def advance(self, steps: int) -> None:
        """Add finished steps, and redraw at most ten times per second."""
        self.done += steps
        now = time.monotonic()
        if now - self._drawn_at >= INTERVAL_S:
            self._drawn_at = now
            self._draw(now)

    def _draw(self, now: float) -> None:
        self.total = max(self.total, self.done)  # a generator's length is unknown
        fraction = self.done / self.total if self.total else 1.0
        bar = "#" * int(fraction * WIDTH)
        rate = self.done / max(now - self._start, 1e-9)
        sys.stderr.write(f"\r[{bar:<{WIDTH}}] {self.done}/{self.total} {self.unit}, {rate:,.0f}/s ")
        sys.stderr.flush()

    def __enter__(self) -> Bar:
        return self

    def __exit__(self, *exception: object) -> None:
        self._draw(time.monotonic())
        sys.stderr.write("\n")
