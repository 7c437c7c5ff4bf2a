"""Stores the large parts of a pool's pickles in parcels, which equal content shares.

A host therefore fetches unchanged data once, whichever call or map brings it. The new parts of a
value share one parcel, because each parcel costs requests and descriptors.
"""

from __future__ import annotations

import pickle
import threading
import weakref
from collections import Counter
from typing import Any

from dsm_native._native.tasks.payload import checksum
from dsm_native._tasks.shipping.packing import Parts
from dsm_native.scale._encoding import INLINE_BYTES_MAX, Needs
from dsm_native.scale._engines import DASK_INLINE_BYTES_MAX, Engine
from dsm_native.scale._messages import Stored
from dsm_native.scale._parcels import Parcel

PARCELS_MAX = 16  # of one value
ALONE_BYTES_MIN = 1 << 23  # a larger part must not stay on the hosts for the sake of another
RECENT_MAX, RECENT_BYTES_MAX = 16, 1 << 28  # of the values whose parcels outlive their calls
SLOTS_MAX = 16  # whose latest values do too, whatever their size
SEEN_MAX = 1024
SAVED_BYTES_MIN = 1 << 20  # for the parcel of an argument, which costs several requests
# The length and checksum of a part, and the number of equal parts before it in its value. Those
# must not share their memory on a node.
Digest = tuple[int, int, int]


def _list_large_parts(parts: Parts) -> dict[Digest, Any]:
    large, counts = {}, Counter[tuple[int, int]]()
    for part in parts[len(parts[0]) <= DASK_INLINE_BYTES_MAX :]:
        content = len(part), checksum(part)
        large[*content, counts[content]] = part
        counts[content] += 1
    return large


class ValueStore:
    """The parcels of one pool, by content. Safe from any thread."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self._lock = engine, threading.RLock()
        self._parcels = weakref.WeakValueDictionary[Digest, Parcel]()
        self._indexes = weakref.WeakKeyDictionary[Parcel, dict[Digest, int]]()
        # In these three, the oldest entry is first.
        self._recent: dict[frozenset[Parcel], int] = {}  # with the size of the value
        self._latest: dict[str, frozenset[Parcel]] = {}  # by slot
        self._seen: dict[Digest, None] = {}

    def store(self, parts: Parts, needs: Needs, slot: str) -> Stored:
        """Store a pickle and its buffers, and add the parcels to `needs`.

        They are retained until another value takes the slot.
        """
        return self._store(parts[0], _list_large_parts(parts), needs, slot)

    def store_argument(self, parts: Parts, needs: Needs) -> Stored | None:
        """Like `store`, if the value mostly repeats an earlier one or is very large.

        Most arguments are used once, and a message is then faster.
        """
        if (size := sum(map(len, parts))) < SAVED_BYTES_MIN:
            return None
        large = _list_large_parts(parts)
        with self._lock:
            saved = sum(one[0] for one in large if one in self._seen or one in self._parcels)
            self._seen.update(dict.fromkeys(large))
            while len(self._seen) > SEEN_MAX:
                del self._seen[next(iter(self._seen))]
        is_repeated = 2 * saved > size and saved >= SAVED_BYTES_MIN
        if is_repeated or size >= INLINE_BYTES_MAX:
            return self._store(parts[0], large, needs, "arguments")
        return None

    def _store(self, stream: Any, large: dict[Digest, Any], needs: Needs, slot: str) -> Stored:
        with self._lock:
            found = self._publish(large)
            self._retain(frozenset(found.values()), sum(one[0] for one in large), slot)
            places = tuple((found[one].key, self._indexes[found[one]][one]) for one in large)
        needs.parcels.update((parcel.key, parcel) for parcel in found.values())
        return Stored(stream if len(stream) <= DASK_INLINE_BYTES_MAX else None, places)

    def _publish(self, large: dict[Digest, Any]) -> dict[Digest, Parcel]:
        """Return the parcel of each part."""
        found = {one: parcel for one in large if (parcel := self._parcels.get(one))}
        if len(set(found.values())) > PARCELS_MAX:
            found.clear()
        missing = sorted(large.keys() - found.keys(), reverse=True)
        groups = [[one] for one in missing[: PARCELS_MAX // 2] if one[0] >= ALONE_BYTES_MIN]
        for group in filter(None, (*groups, missing[len(groups) :])):
            places = [pickle.PickleBuffer(bytearray()) for _ in group]
            listing = pickle.dumps(places, 5, buffer_callback=lambda _: False)
            parcel = Parcel(self._engine, [listing, *map(large.get, group)], None)
            self._indexes[parcel] = {one: index for index, one in enumerate(group)}
            found |= dict.fromkeys(group, parcel)
        self._parcels.update(found)
        return found

    def _retain(self, parcels: frozenset[Parcel], size: int, slot: str) -> None:
        self._latest.pop(slot, None)
        if not parcels:
            return
        self._recent.pop(parcels, None)
        self._latest[slot], self._recent[parcels] = parcels, size
        if len(self._latest) > SLOTS_MAX:
            del self._latest[next(iter(self._latest))]
        while len(self._recent) > RECENT_MAX or sum(self._recent.values()) > RECENT_BYTES_MAX:
            del self._recent[next(iter(self._recent))]
