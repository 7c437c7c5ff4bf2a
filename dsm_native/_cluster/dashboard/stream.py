"""Draws the task stream as SVG: one lane per node, with the present at the right.

A task is a bar in its function's color. Up to half of its height is paler, by the share of its time
without a CPU. Bars narrower than a few pixels are summed into gray columns, whose height is the
share of time spent in them. Red marks only failed tasks and dead nodes. Every name is escaped.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import count
from math import ceil
from typing import TYPE_CHECKING

from dsm_native._base.printable import escape_markup
from dsm_native._cluster.dashboard.history import SPAN_S, Bar, Lane

if TYPE_CHECKING:
    from dsm_native._store.health.failures import Failure

WIDTH, LEFT, HEIGHT, GAP, AXIS = 1000, 62, 22, 8, 18
SCALE = (WIDTH - LEFT) / SPAN_S
COLUMN = 4.0  # pixels; narrower bars are summed up
COLOURS = 8
STRIPE = 11
WAIT_SHARE_MIN = 0.05  # less waiting than this is not drawn


class Stream:
    """Draws the lanes, and gives each function a stable color."""

    def __init__(self) -> None:
        self._colours: defaultdict[str, int] = defaultdict(count().__next__)

    def colour(self, name: str) -> int:
        """Return the number of a function's color, in order of first appearance."""
        return self._colours[name] % COLOURS

    def draw(self, lanes: dict[int, Lane], now: float, outages: Iterable[Outage]) -> str:
        """Return the SVG of all lanes and the time axis."""
        height = AXIS + max(len(lanes), 1) * (HEIGHT + GAP)
        # So that a column covers the same interval in each frame.
        now = ceil(now * SCALE / COLUMN) * COLUMN / SCALE
        parts = [
            f'<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="Tasks of each node in the '
            f'last {SPAN_S:g} seconds">'
        ]
        for second in range(0, int(SPAN_S) + 1, 5):
            x = WIDTH - second * SCALE
            label = "now" if second == 0 else f"−{second} s"
            parts.append(f'<path class="tick" d="M{x:.0f} {AXIS - 4}V{height}"/>')
            anchor = "end" if second == 0 else "middle" if x > LEFT + 20 else "start"
            parts.append(
                f'<text class="tick" x="{x:.0f}" y="10" text-anchor="{anchor}">{label}</text>'
            )
        outages = list(outages)
        for place, node in enumerate(sorted(lanes)):
            top = AXIS + place * (HEIGHT + GAP)
            parts.append(f'<text class="lane" x="0" y="{top + 15}">node {node}</text>')
            parts.append(f'<rect class="idle" x="{LEFT}" y="{top}" {_size(WIDTH - LEFT)}/>')
            parts += self._lane(lanes[node], now, top)
            parts += [_gone(outage, now, top) for outage in outages if outage[0] == node]
        return "".join([*parts, "</svg>"])

    def _lane(self, lane: Lane, now: float, top: int) -> Iterable[str]:
        short: defaultdict[int, float] = defaultdict(float)
        waited: defaultdict[int, float] = defaultdict(float)
        for load in lane.loads:
            _spread(short, load.start, load.end, load.share, now)
        for bar in lane.bars:
            if (bar.end - bar.start) * SCALE < COLUMN:
                _spread(short, bar.start, bar.end, 1.0, now)
                _spread(waited, bar.start, bar.end, bar.waited, now)
        for column, share in short.items():
            x = LEFT + column * COLUMN
            yield _column("short", x, top, min(share, 1.0))
            if waited[column] > WAIT_SHARE_MIN:
                yield _column("waits", x, top, min(waited[column], 1.0))
        for bar in [*lane.bars, *lane.running]:
            if (bar.end - bar.start) * SCALE >= COLUMN:
                yield self._bar(bar, now, top)

    def _bar(self, bar: Bar, now: float, top: int) -> str:
        x, width = _place(bar.start, bar.end, now)
        width -= 1  # a gap separates it from the next bar
        if width <= 0:
            return ""
        kind = f"c{self.colour(bar.name)}" if bar.name else "running"
        title = f"{bar.name or 'still running'}: {bar.end - bar.start:.3g} s"
        marks = ""
        if bar.waited > WAIT_SHARE_MIN:
            title += f", {bar.waited:.0%} of it waiting"
            high = (HEIGHT - STRIPE) * bar.waited  # the function's color stays visible above it
            y = top + HEIGHT - high
            marks = f'<rect class="waits" x="{x:.1f}" y="{y:.1f}" {_size(width, high)}/>'
        if bar.failed:
            title += ", failed"
            marks += f'<path class="failed" d="M{x:.1f} {top}h{width:.1f}"/>'
        return (
            f'<g><title>{escape_markup(title)}</title><rect class="{kind}" x="{x:.1f}" y="{top}" '
            f"{_size(width)}/>{marks}</g>"
        )


Outage = tuple[int, float, float, str]  # (node, start, end, description), with monotonic times


def outages_of(failures: Iterable[Failure], offset: float, now: float) -> Iterable[Outage]:
    """List the intervals without a node process. `offset` converts wall time to monotonic time."""
    for failure in failures:
        if failure.member == "node" and failure.node is not None:
            start = failure.when - offset
            lasted = now - start if failure.recovery_ms is None else failure.recovery_ms / 1000
            if start + lasted > now - SPAN_S:
                description = (
                    f"process {failure.pid} died and was replaced after {lasted * 1000:.0f} ms"
                )
                if failure.recovery_ms is None:
                    description = f"process {failure.pid} died and has not been replaced"
                yield failure.node, start, start + lasted, description


def _gone(outage: Outage, now: float, top: int) -> str:
    _, start, end, title = outage
    x, width = _place(start, end, now)
    return (
        f'<g><title>{escape_markup(title)}</title><rect class="dead" x="{x:.1f}" y="{top - 2}" '
        f"{_size(max(width, 3), HEIGHT + 4)}/></g>"
    )


def _size(width: float, height: float = HEIGHT) -> str:
    return f'width="{width:.1f}" height="{height:.1f}"'


def _place(start: float, end: float, now: float) -> tuple[float, float]:
    x = max(WIDTH - (now - start) * SCALE, LEFT)
    return x, min(WIDTH - (now - end) * SCALE, WIDTH) - x


def _column(kind: str, x: float, top: int, share: float) -> str:
    high = HEIGHT * share
    return f'<rect class="{kind}" x="{x:.0f}" y="{top + HEIGHT - high:.1f}" {_size(COLUMN, high)}/>'


def _spread(
    columns: defaultdict[int, float], start: float, end: float, share: float, now: float
) -> None:
    """Add to each column the share of it that the interval covers."""
    x, width = _place(start, end, now)
    left, right = (x - LEFT) / COLUMN, (x - LEFT + width) / COLUMN
    for column in range(int(left), int(right) + 1):
        covered = min(right, column + 1) - max(left, column)
        if covered > 0:
            columns[column] += covered * share


def line(series: Iterable[tuple[float, float]], now: float, kind: str) -> str:
    """Draw a metric over the same period as a sparkline from 0 to its maximum."""
    points = list(series)
    top = max([value for _, value in points], default=0.0) or 1.0
    drawn = " ".join(
        f"{200 - (now - when) * 200 / SPAN_S:.1f},{38 - 34 * value / top:.1f}"
        for when, value in points
    )
    return (
        f'<svg viewBox="0 0 200 40" class="{kind}" aria-hidden="true" preserveAspectRatio="none">'
        f'<polyline points="{drawn}"/></svg>'
    )
