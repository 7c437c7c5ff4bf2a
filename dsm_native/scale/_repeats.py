"""Estimates whether a map's items repeat a large constant, as `[(genome, at) for at in ...]` does.

The pickle of a chunk contains that constant once, but separate pickles contain it once per item.
The estimate only chooses between the two, and changes no result.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from typing import Any

from dsm_native._native.frozen.frozen import View
from dsm_native._tasks.shipping.sharing import is_copied_with_parts
from dsm_native.scale._messages import PARCEL_BYTES_MIN

SAMPLE_ITEMS, SAMPLE_PARTS, SAMPLE_OBJECTS = 256, 64, 4096  # the parts are per object
ITEM_BYTES = 1024  # copying fewer costs less than an item's other overhead
_SIZED = (str, bytes, bytearray, tuple, list, dict, set, frozenset)


def is_mostly_repeated(items: list[Any], chunksize: int) -> bool:
    """Return whether most bytes of the first chunk are in objects that an earlier item has too."""
    sample = items[: min(chunksize, SAMPLE_ITEMS)]
    waiting, budget = deque(enumerate(sample)), SAMPLE_OBJECTS
    first_users: dict[int, int] = {}
    balance = -ITEM_BYTES * len(sample)
    while waiting:
        index, value = waiting.popleft()
        is_repeat = first_users.setdefault(id(value), index) != index
        balance += _estimate_bytes(value) * (1 if is_repeat else -1)
        if budget and is_copied_with_parts(type(value)):
            parts = gc.get_referents(value)[: min(budget, SAMPLE_PARTS)]
            waiting.extend((index, part) for part in parts)
            budget -= len(parts)
    return balance > 0


def _estimate_bytes(value: Any) -> int:
    kind = type(value)
    if issubclass(kind, View):  # the most that a call copies every time
        return PARCEL_BYTES_MIN
    if issubclass(kind, getattr(sys.modules.get("numpy"), "ndarray", ())):
        return int(value.nbytes)
    return sys.getsizeof(value) if kind in _SIZED else 0
