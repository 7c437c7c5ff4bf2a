"""Awaits named objects in an event loop. See _base/awaiting.py."""

from __future__ import annotations

from collections.abc import Callable

from dsm_native._base import awaiting
from dsm_native._base.deadline import deadline_after
from dsm_native._native.parsing import Duration
from dsm_native._native.primitives.event_loops import has_line
from dsm_native._native.primitives.listener import ObjectWatch
from dsm_native._native.primitives.lock import LockCore, ObjectTurn, SemaphoreCore
from dsm_native._native.primitives.sync import SyncCore
from dsm_native._native.primitives.turns import Turn
from dsm_native._native.stalls import StalledError, call_step


async def until(
    core: SyncCore,
    which: int,
    attempt: Callable[[], object],
    timeout: Duration | None,
    *,
    in_line: bool = False,
    retry_after: Callable[[], float] | None = None,
) -> bool:
    """Repeat `attempt` until it succeeds. Return False if `timeout` seconds pass first.

    Args:
        core: The object.
        which: The word of the object on which its writers wake this kind of waiter.
        attempt: Tries the operation without waiting.
        timeout: Seconds to wait. None waits without a limit.
        in_line: Whether a change can serve only some of the waiters, so that they take turns.
        retry_after: Returns the seconds after which an attempt may succeed without a change.
    """
    line = (core._index, which) if in_line else None
    return await awaiting.until(
        ObjectWatch(core, which), attempt, deadline_after(timeout), line, retry_after
    )


async def acquire(
    core: LockCore | SemaphoreCore,
    timeout: Duration | None,
    attempt: Callable[[Turn | None], bool] | None = None,
) -> bool:
    """Acquire a lock or a permit after the tasks and processes that have waited longer.

    A wait without a timeout may pass an `attempt` to use in place of `core._try_in_turn`.
    """
    line, attempt = (core._index, 0), attempt or core._try_in_turn
    try:
        if not has_line(core._handle, line) and call_step(None, attempt, None):
            return True
    except StalledError:
        pass
    deadline = deadline_after(timeout)
    try:
        return await awaiting.acquire_in_turn(
            ObjectWatch(core, 0), line, ObjectTurn(core), attempt, deadline
        ) or call_step(None, core.acquire, False)  # it also checks whether the holder has died
    except StalledError:
        return False
