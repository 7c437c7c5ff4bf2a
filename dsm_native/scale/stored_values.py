"""Stores the large parts of a pool's pickles as parcels, which equal content shares.

A host therefore fetches unchanged data once, whichever call or map brings it.
"""

from __future__ import annotations

import pickle
import threading
import weakref
from typing import Any, NamedTuple

from dsm_native._native.tasks.payload import checksum
from dsm_native.scale.encoding import INLINE_BYTES_MAX, Needs
from dsm_native.scale.engines import DASK_INLINE_BYTES_MAX, Engine
from dsm_native.scale.messages import Stored
from dsm_native.scale.parcels import Parcel
from dsm_native.shipping.packing import Parts

SEPARATE_MAX = 8  # more buffers share one parcel, because each costs requests and descriptors
RECENT_MAX, RECENT_BYTES_MAX = 16, 1 << 28  # of the values whose parcels outlive their calls
SEEN_MAX = 1024
SAVED_BYTES_MIN = 1 << 20  # for each parcel of an argument, which costs several requests
Digest = tuple[tuple[int, int], ...]


class _Recent(NamedTuple):
    parcels: list[Parcel]
    size: int


def digest_parts(parts: Parts) -> Digest:
    """Return a value that differs for other content."""
    return tuple((len(part), checksum(part)) for part in parts)


def _group_parts(parts: Parts) -> list[tuple[Digest, Parts]]:
    """Return the contents of a value's parcels."""
    stream, *buffers = parts
    groups = [[stream]] if len(stream) > DASK_INLINE_BYTES_MAX else []
    groups += [[one] for one in buffers] if len(buffers) <= SEPARATE_MAX else [buffers]
    return [(digest_parts(group), group) for group in groups]


class ValueStore:
    """The parcels of one pool, by content. Safe from any thread."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self._lock = engine, threading.RLock()
        self._parcels = weakref.WeakValueDictionary[Digest, Parcel]()
        self._recent: dict[tuple[str, ...], _Recent] = {}  # the oldest is first
        self._seen: dict[Digest, None] = {}

    def store(self, parts: Parts, needs: Needs) -> Stored:
        """Store a pickle and its buffers, and add the parcels to `needs`."""
        return self._store(parts, _group_parts(parts), needs)

    def store_argument(self, parts: Parts, needs: Needs) -> Stored | None:
        """Like `store`, if the value mostly repeats an earlier one or is very large.

        Most arguments are used once, and a message is then faster.
        """
        if (size := sum(map(len, parts))) < SAVED_BYTES_MIN:
            return None
        groups = _group_parts(parts)
        digests = [digest for digest, _ in groups]
        with self._lock:
            known = [one for one in digests if one in self._seen or one in self._parcels]
            self._seen.update(dict.fromkeys(digests))
            while len(self._seen) > SEEN_MAX:
                del self._seen[next(iter(self._seen))]
        saved = sum(length for digest in known for length, _ in digest)
        is_repeated = 2 * saved > size and saved >= SAVED_BYTES_MIN * len(groups)
        return (
            self._store(parts, groups, needs) if is_repeated or size >= INLINE_BYTES_MAX else None
        )

    def _store(self, parts: Parts, groups: list[tuple[Digest, Parts]], needs: Needs) -> Stored:
        with self._lock:
            parcels = [self._publish(buffers, digest) for digest, buffers in groups]
            if keys := tuple(parcel.key for parcel in parcels):
                self._recent.pop(keys, None)
                self._recent[keys] = _Recent(parcels, sum(map(len, parts)))
                self._drop_old()
        needs.parcels.update(zip(keys, parcels, strict=True))
        return Stored(parts[0] if len(parts[0]) <= DASK_INLINE_BYTES_MAX else None, keys)

    def _publish(self, buffers: Parts, digest: Digest) -> Parcel:
        if (parcel := self._parcels.get(digest)) is None:
            places: list[Any] = [pickle.PickleBuffer(bytearray()) for _ in buffers]
            listing = pickle.dumps(places, 5, buffer_callback=lambda _: False)
            parcel = self._parcels[digest] = Parcel(self._engine, [listing, *buffers], None)
        return parcel

    def _drop_old(self) -> None:
        """Retain the latest value whatever its size, and older ones within the limits."""
        size = 0
        for count, keys in enumerate([*reversed(self._recent)][1:], 2):
            size += self._recent[keys].size
            if count > RECENT_MAX or size > RECENT_BYTES_MAX:
                del self._recent[keys]
