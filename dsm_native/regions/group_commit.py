"""Group commit for `put_async`: puts that arrive during a decision form the next batch."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

from dsm_native._native.values.codec import snapshot_value
from dsm_native.exceptions import DSMError
from dsm_native.regions.steps import run_step

if TYPE_CHECKING:
    from dsm_native.regions.consensus import ConsensusRegion

# The next batch, by event loop, region, home and timeout. A key exists while a batch is stored.
_waiting: dict[Any, list[tuple[Any, Any, asyncio.Future[None]]]] = {}


async def put_grouped(region: ConsensusRegion, key: Any, value: Any, timeout: float | None) -> None:
    """Store the value in one batch with the concurrent puts of this event loop."""
    # An invalid item must not fail the whole batch, and other coroutines may reuse the value.
    value = snapshot_value(value, region.allow_pickle)
    await run_step((region._handle, region._number), region._encode_write, key, value)
    loop = asyncio.get_running_loop()
    place = loop, region._handle, region._number, region.home, timeout
    done = loop.create_future()
    if place not in _waiting:
        _waiting[place] = []
        loop.call_soon(_store, place, region, timeout)  # no task: that could be cancelled
    _waiting[place].append((key, value, done))
    await done


def _store(place: Any, region: ConsensusRegion, timeout: float | None) -> None:
    """Store the waiting puts in a thread, and then those that have arrived meanwhile."""
    items, _waiting[place] = _waiting[place], []

    def finish(error: BaseException | None) -> None:
        if isinstance(error, DSMError) and error.outcome == "partial":
            error.outcome = "unknown"  # each caller has written one item of the batch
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
        finish(error)
    else:
        stored.add_done_callback(lambda ended: finish(ended.exception()))
