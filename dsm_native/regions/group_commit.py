"""Puts of coroutines to agreed regions: those that come while others are decided go together."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dsm_native.regions.agreed import AgreedRegion

# What waits to be stored, by event loop, region, home and time-out; while somebody stores there.
_waiting: dict[Any, list[tuple[Any, Any, asyncio.Future[None]]]] = {}


async def put_grouped(region: AgreedRegion, key: Any, value: Any, timeout: float | None) -> None:
    """Stores the value, together with what others store now. See AgreedRegion.put_async."""
    region.encode_write(key, value)  # what cannot be stored concerns this call alone
    loop = asyncio.get_running_loop()
    place = loop, region.handle, region.number, region.home, timeout
    done = loop.create_future()
    if place not in _waiting:
        _waiting[place] = []
        loop.call_soon(_store, place, region, timeout)  # no task: that could be cancelled
    _waiting[place].append((key, value, done))
    await done


def _store(place: Any, region: AgreedRegion, timeout: float | None) -> None:
    """Stores what waits now, in a thread, and then what has come meanwhile."""
    items, _waiting[place] = _waiting[place], []

    def tell(error: BaseException | None) -> None:
        for *_, done in items:
            if done.cancelled():
                continue
            if error is None:
                done.set_result(None)
            else:
                done.set_exception(error)
        _store(place, region, timeout)

    if not items:
        del _waiting[place]
        return
    store = partial(region.put_many, [(key, value) for key, value, _ in items], timeout=timeout)
    try:
        stored = asyncio.get_running_loop().run_in_executor(None, store)
    except RuntimeError as error:  # the loop's threads were shut down
        tell(error)
    else:
        stored.add_done_callback(lambda ended: tell(ended.exception()))
