"""The cluster's clock, which gives the writes of replicated regions their timestamps."""

from __future__ import annotations

from datetime import UTC, datetime

from dsm_native._native.groups import clock_now
from dsm_native._native.handle import Handle

LOGICAL_BITS = 12


class Clock:
    """`cluster.clock`: one hybrid logical clock for all processes.

    A timestamp is an int: the microseconds since 1970, followed by a counter of 12 bits. A later
    write has a greater timestamp, even if the machine's clock is set back.
    """

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def now(self) -> int:
        """Return a timestamp that is at least that of every write that has returned."""
        return int(clock_now(self._handle))

    @staticmethod
    def time(stamp: int) -> datetime:
        """Convert a timestamp to a UTC datetime."""
        return datetime.fromtimestamp((stamp >> LOGICAL_BITS) / 1e6, UTC)
