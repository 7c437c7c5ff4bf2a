"""The cluster's clock, which timestamps the writes of replicated regions."""

from __future__ import annotations

from datetime import UTC, datetime

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.replication.groups import clock_now

LOGICAL_BITS = 12


class Clock:
    """A hybrid logical clock that all processes share. Available as `cluster.clock`.

    A timestamp is an int with the microseconds since 1970 in its high bits and a counter in its low
    12 bits. A later write always has a greater timestamp, even if the system clock is set back.
    """

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def now(self) -> int:
        """Read the clock.

        Returns:
            A timestamp that is at least that of every completed write, and less than that of every
            later write.
        """
        return int(clock_now(self._handle))

    @staticmethod
    def time(stamp: int) -> datetime:
        """Convert a timestamp to a date and time.

        Args:
            stamp: A timestamp of this clock.

        Returns:
            The time in UTC.
        """
        return datetime.fromtimestamp((stamp >> LOGICAL_BITS) / 1e6, UTC)
