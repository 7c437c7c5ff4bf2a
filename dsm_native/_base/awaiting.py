"""The coroutines through which keys, locks and all other objects are awaited.

They build on the waits of _native/primitives/event_loops.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any

from dsm_native._native import steady_time as time
from dsm_native._native.primitives.event_loops import RUN_S, TaskWait, running
from dsm_native._native.primitives.listener import KeyWatch, Watch
from dsm_native._native.stalls import StalledError, call_step
from dsm_native._native.waiting import wait_version

if TYPE_CHECKING:
    from dsm_native._native.primitives.turns import Turn

STALL_POLL_S = 0.05  # nothing reports that a stopped process has released an internal lock


async def give_way() -> None:
    """Let other tasks run, unless they just did.

    Await this before an operation that may be ready at once for a long time, such as reading from
    a backlog. A cancellation then arrives before the operation has any effect.
    """
    if time.monotonic() - running.since >= RUN_S:
        import asyncio  # imported on demand, so that nodes restart quickly

        await asyncio.sleep(0)
        running.since = time.monotonic()


async def until(
    watch: Watch,
    attempt: Callable[[], object],
    deadline: float,
    line: Hashable = None,
    retry_after: Callable[[], float] | None = None,
) -> bool:
    """Call `attempt` after each change until it returns true. Return False after the deadline.

    Args:
        watch: The change after which an attempt may succeed.
        attempt: Tries the operation without waiting. It runs as a step (stalls.pyx).
        deadline: A time of `time.monotonic`, or infinity.
        line: Tasks of one loop that pass the same name attempt one at a time, oldest first.
        retry_after: Returns the seconds after which an attempt may succeed without a change.
    """
    with TaskWait(watch, line) as wait:
        while True:
            try:
                is_first = wait.arm()
                if is_first and call_step(None, attempt):
                    return True
                pause = call_step(None, retry_after) if is_first and retry_after else math.inf
            except StalledError:
                pause = STALL_POLL_S
            left = deadline - time.monotonic()
            if left <= 0:
                return False
            await wait.sleep(min(left, pause))


async def acquire_in_turn(
    watch: Watch,
    line: Hashable,
    turn: Turn,
    attempt: Callable[[Turn], object],
    deadline: float,
    longest_sleep: float = math.inf,
) -> bool:
    """Wait like `until` for a lock or permit, which `attempt` takes if the turn allows it."""
    acquired = False
    try:
        with TaskWait(watch, line) as wait:
            while True:
                is_first = wait.arm()
                try:
                    acquired = is_first and bool(call_step(None, attempt, turn))
                    pause = longest_sleep
                except StalledError:
                    pause = STALL_POLL_S
                left = deadline - time.monotonic()
                if acquired or left <= 0:
                    return acquired
                await wait.sleep(min(left, turn.claim(), pause) if is_first else left)
    finally:
        turn.end(acquired)


async def wait_version_async(
    region: Any, key: Any, newer_than: int, seconds: float = math.inf
) -> int | None:
    """Wait like `wait_version`, without blocking the event loop."""
    version: int | None = None

    def has_changed() -> bool:
        nonlocal version
        version = wait_version(region, key, newer_than, 0.0)
        return version is not None

    if has_changed():
        await give_way()
    elif seconds > 0:
        await until(KeyWatch(region, key, newer_than), has_changed, time.monotonic() + seconds)
    return version


async def recheck_after(region: Any, key: Any, version: int, seconds: float) -> None:
    """Wait until a key may have left that version, a process has died, or `seconds` have passed."""
    with TaskWait(KeyWatch(region, key)) as wait:
        wait.arm()
        if wait_version(region, key, version, 0.0) is None:
            await wait.sleep(seconds)
