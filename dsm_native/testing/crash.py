"""A simulated machine with a clock, a disk and crash points.

The disk follows the contract of `Outputs`. Writes become durable in order, a crash preserves any
prefix of the pending writes, and actions that depend on writes run only after them. A crash can
occur before, between or after the messages, writes and applications of one `Outputs`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any

from dsm_native.testing.protocol import Outputs, Protocol, Write

PPM = 1_000_000


class Clock:
    """A clock that runs at its own rate: `rate_ppm` parts per million faster than true time."""

    __slots__ = ("_base_local", "_base_true", "rate_ppm")

    def __init__(self, offset_us: int = 0, rate_ppm: int = 0) -> None:
        self._base_true = 0
        self._base_local = offset_us
        self.rate_ppm = rate_ppm

    def read(self, true_us: int) -> int:
        """Return the node's local time in microseconds at a given true time."""
        passed = true_us - self._base_true
        if self.rate_ppm == 0:
            return self._base_local + passed
        return self._base_local + passed + passed * self.rate_ppm // PPM

    def change_rate(self, true_us: int, rate_ppm: int) -> None:
        """Change the clock's rate from now on, without a jump in its value."""
        self._base_local = self.read(true_us)
        self._base_true = true_us
        self.rate_ppm = rate_ppm


@dataclass(slots=True, eq=False)
class Machine:
    """One simulated node's machine. `protocol` is None while the node is down."""

    node: int
    clock: Clock
    disk_delay_us: int
    disk: dict[Hashable, Any] = field(default_factory=dict)
    queue: deque[Outputs] = field(default_factory=deque)
    incarnation: int = 0
    protocol: Protocol | None = None
    boundary: float | None = None
    """Set when a crash is due: the next outputs are cut at this fraction of their length."""
    boundary_writes: bool = False
    """Whether the crash waits for outputs that write."""

    def write(self, writes: tuple[Write, ...]) -> None:
        """Make the writes durable."""
        disk = self.disk
        for key, value in writes:
            if value is None:
                disk.pop(key, None)
            else:
                disk[key] = value

    def lose(self, fraction: float) -> int:
        """Crash after the first `fraction` of the pending writes, and return the number lost."""
        under_way = [write for outputs in self.queue for write in outputs.persist]
        durable_count = int(fraction * (len(under_way) + 1))
        self.write(tuple(under_way[:durable_count]))
        self.queue.clear()
        self.protocol = None
        self.boundary = None
        return len(under_way) - min(durable_count, len(under_way))


def first_actions(outputs: Outputs, fraction: float) -> Outputs:
    """Return the first `fraction` of the outputs' messages, writes and applications."""
    remaining = int(fraction * (sum(map(len, outputs)) + 1))
    parts: list[tuple[Any, ...]] = []
    for part in outputs:
        parts.append(part[:remaining])
        remaining -= len(parts[-1])
    return Outputs(*parts)
