"""Deadlines on the monotonic clock. A wait without a timeout has the deadline infinity."""

from __future__ import annotations

import math

from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Duration, deadline_of

# The longest uninterrupted sleep. It bounds the delay after a missed wakeup or signal.
SLICE_S = 0.05


def deadline_after(timeout: Duration | None) -> float:
    """Return the deadline `timeout` seconds from now."""
    deadline = deadline_of(timeout)
    return math.inf if deadline is None else deadline


def time_left(deadline: float | None) -> float | None:
    """Return the remaining seconds as a timeout: None for no limit, and 0 after the deadline."""
    if deadline is None or deadline == math.inf:
        return None
    return max(0.0, deadline - time.monotonic())
