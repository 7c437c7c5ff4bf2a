"""The cluster's clock, by which replicated regions stamp what is written."""

from __future__ import annotations

from datetime import UTC, datetime

from dsm_native._native.groups import clock_now
from dsm_native._native.handle import Handle

LOGICAL_BITS = 12


class Clock:
    """`cluster.clock`: a hybrid logical clock, one for all processes.

    A stamp is an int: microseconds since 1970, above 12 bits that count within one. A write that
    follows another has the greater stamp, whatever is done to the machine's clock.
    """

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def now(self) -> int:
        """A stamp no less than that of any write that has returned, and less than any later
        one's."""
        return int(clock_now(self._handle))

    @staticmethod
    def time(stamp: int) -> datetime:
        """The stamp's time of day, in UTC."""
        return datetime.fromtimestamp((stamp >> LOGICAL_BITS) / 1e6, UTC)
