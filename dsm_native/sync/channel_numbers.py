"""Chooses the offset that a channel adds to its stored numbers, which start at 1 after a restart.

The offset of a restored cluster comes from the wall clock, and grows faster than any channel's
numbers, so a position from before the restart is below it. It applies to the names that existed
earlier, or to all names if those are unknown (checkpoints/channel_names.py). The choice for a name
never changes during a cluster's life.
"""

from __future__ import annotations

import contextlib
import heapq

from dsm_native._base.per_process import HandleSlot
from dsm_native._base.validation import OWN_REGIONS, SAVED_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.census import list_records
from dsm_native._native.cluster.handle import Handle
from dsm_native.exceptions import DSMError, LimitError, StoreFullError
from dsm_native.regions.hidden import cached_region
from dsm_native.sync.atomics import Counter

MESSAGES = OWN_REGIONS + "channels"
POSITION_MAX = (1 << 63) - 1  # with the offset
UNUSED_NAMES_MAX = 100_000

_CURRENT = SAVED_REGIONS + "channel names"  # of this run: name -> its ttl in ms
_EARLIER = SAVED_REGIONS + "earlier channels"  # name -> that ttl, and since when it is unused
_OFFSET = OWN_REGIONS + "channel offset"  # a counter, which is 0 in a new cluster
_STATE = OWN_REGIONS + "channel names"  # a counter of a restored cluster, with one of these values
_UNKNOWN, _KNOWN, _REOPENED = range(3)  # the last: unknown, but the program uses channels again
_OFFSET_EPOCH_S = 1_600_000_000
_OFFSET_PER_S = 4_000_000  # JavaScript holds the positions exactly until the year 2091

_numbering: HandleSlot[tuple[int, int]] = HandleSlot()  # the offset and the state


def _read_counter(handle: Handle, name: str) -> int:
    try:
        return Counter(handle, name).get()
    except (LimitError, StoreFullError):  # so the counter does not exist
        return 0


def continue_numbering(handle: Handle, saved_at: float) -> None:
    """Number the messages of a restored cluster above all that were sent before it."""
    seconds = max(time.time(), saved_at, _OFFSET_EPOCH_S + 1) - _OFFSET_EPOCH_S
    Counter(handle, _OFFSET).reset(int(min(seconds * _OFFSET_PER_S, POSITION_MAX // 2)))


def resume_names(handle: Handle, are_complete: bool) -> None:
    """In a restored cluster, mark the saved names as earlier ones, and forget the expired ones."""
    with contextlib.suppress(DSMError):  # all names then get the offset
        if _CURRENT in handle.region_numbers():
            current, earlier = cached_region(handle, _CURRENT), cached_region(handle, _EARLIER)
            ttls, now, unused = dict(current._iter_items()), time.time(), []
            for name, (ttl_ms, since) in list(earlier._iter_items()):
                if ttl_ms and now > since + ttl_ms / 1000:
                    del earlier[name]
                elif name not in ttls:
                    unused.append((since, name))
            for _, name in heapq.nsmallest(len(unused) - UNUSED_NAMES_MAX, unused):
                del earlier[name]
            for name, ttl_ms in ttls.items():
                earlier[name] = ttl_ms, now
                del current[name]
        if are_complete:
            Counter(handle, _STATE).reset(_KNOWN)


def find_offset(handle: Handle, name: str) -> int:
    """Return the offset of a channel that the program has opened."""
    if (numbering := _numbering.peek(handle)) is None:
        offset = _read_counter(handle, _OFFSET)
        _numbering.set(handle, numbering := (offset, offset and _read_counter(handle, _STATE)))
        if offset and numbering[1] == _UNKNOWN:
            with contextlib.suppress(LimitError, StoreFullError):
                Counter(handle, _STATE).reset(_REOPENED)
    offset, state = numbering
    if state != _KNOWN:
        return offset
    with contextlib.suppress(DSMError):  # a lost name may be an earlier one
        if _EARLIER not in handle.region_numbers() or name not in cached_region(handle, _EARLIER):
            return 0
    return offset


def lacks_names(handle: Handle, had_channels: bool) -> bool:
    """Return whether earlier names are unknown, and only programs without channels ran since."""
    if not had_channels and MESSAGES not in handle.region_numbers():
        return False
    return _read_counter(handle, _OFFSET) > 0 and _read_counter(handle, _STATE) == _UNKNOWN


def store_names(handle: Handle) -> bool:
    """Update the names before a checkpoint, whose lock the caller holds. Return whether needed."""
    if MESSAGES not in handle.region_numbers():
        return False
    ttls = {name: state[3] for _, _, name, state in list_records(handle) if state}
    if not ttls and _CURRENT not in handle.region_numbers():
        return False
    current = cached_region(handle, _CURRENT)
    if (stored := dict(current._iter_items())) == ttls:
        return False
    for name in stored.keys() - ttls.keys():
        del current[name]
    for name, ttl_ms in ttls.items() - stored.items():
        current[name] = ttl_ms
    return True
