"""Puts of coroutines to agreed regions: those that come while others are decided go together."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dsm_native.objects.agreed import AgreedRegion

# What waits to be stored, by event loop, region, home and time-out; while somebody stores there.
_waiting: dict[Any, list[tuple[Any, Any, asyncio.Future[None]]]] = {}
_storing: set[asyncio.Task[None]] = set()


async def put_grouped(region: AgreedRegion, key: Any, value: Any, timeout: float | None) -> None:
    """Stores the value, together with what others store now. See AgreedRegion.put_async."""
    region.encode_write(key, value)  # what cannot be stored concerns this call alone
    loop = asyncio.get_running_loop()
    place = id(loop), region.handle, region.number, region.home, timeout
    done = loop.create_future()
    if place in _waiting:
        _waiting[place].append((key, value, done))
        await done
        return
    _waiting[place] = [(key, value, done)]
    task = loop.create_task(_store(place, region, timeout))  # goes on if this call is cancelled
    _storing.add(task)
    task.add_done_callback(_storing.discard)
    await done


async def _store(place: Any, region: AgreedRegion, timeout: float | None) -> None:
    while items := _waiting[place]:
        _waiting[place] = []
        error = None
        try:
            pairs = [(key, value) for key, value, _ in items]
            await asyncio.to_thread(region.put_many, pairs, timeout=timeout)
        except BaseException as caught:
            error = caught
        for *_, done in items:
            if done.cancelled():
                continue
            if error is None:
                done.set_result(None)
            else:
                done.set_exception(error)
    del _waiting[place]
