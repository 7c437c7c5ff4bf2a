"""Waits in an event loop for a change in shared memory, without a thread per waiter.

A task tries its operation, and on failure waits for the object's word to change. A few threads
(regions/shared_wait.py) do that sleeping, in slices. All tasks that wait for the same change
through one handle share one sleep. The attempts run in the loop's thread, so a cancelled task never
acquires anything.
"""

from __future__ import annotations

import concurrent.futures
import os
from collections.abc import Callable

from dsm_native._base.deadline import SLICE_S, time_left
from dsm_native._native.parsing import Duration, deadline_of
from dsm_native._native.sync import SyncCore
from dsm_native.regions.shared_wait import sleep

_sleeps: dict[tuple[int, int, int, int], concurrent.futures.Future[None]] = {}
os.register_at_fork(after_in_child=_sleeps.clear)


def _sleep(core: SyncCore, which: int, prepared: int) -> concurrent.futures.Future[None]:
    key = (id(core._handle), core._index, which, prepared)  # a running sleep keeps its handle alive
    known = _sleeps.get(key)
    if known is None or known.done():
        for old in [old for old, under_way in list(_sleeps.items()) if under_way.done()]:
            _sleeps.pop(old, None)
        known = _sleeps[key] = sleep(core._sleep_on, which, prepared, SLICE_S)
    return known


async def until(
    core: SyncCore, which: int, attempt: Callable[[], bool], timeout: Duration | None
) -> bool:
    """Repeat `attempt` until it succeeds. Return False if `timeout` seconds pass first."""
    import asyncio  # imported on demand, so that nodes restart quickly

    deadline = deadline_of(timeout)
    while True:
        prepared = core._prepare_wait(which)
        if attempt():
            return True
        left = time_left(deadline)
        if left == 0:
            return False
        wakeup = asyncio.wrap_future(_sleep(core, which, prepared))
        try:
            # Other tasks may share the sleep, so cancelling this one must not end it.
            await asyncio.wait({asyncio.shield(wakeup)}, timeout=left)
        except asyncio.CancelledError:
            core._forward_wakeup(which)
            raise
        if wakeup.done() and not wakeup.cancelled():
            wakeup.result()
