"""Stores the large parts of queued calls once, however many calls have them.

The scheduler's storage of arguments ends with the submitter, so calls that outlive it use this one.
A part is an array's buffer, a large string or a frame of the pickle, and is found by its content.

    PARTS    key -> the bytes. A key is a digest and random bytes, so it is never reused.
    COUNTS   digest -> a key and its number of uses. A part that is not listed here has one use.
    HOLDERS  a call's id -> the keys that it uses, or only their digests while it is being stored

A holder is written before the counts rise, and deleted before they fall. A kill therefore leaves a
count too high and never too low, and `sweep` deletes the parts that no holder lists. The user of
this module releases the holders of killed processes.
"""

from __future__ import annotations

import contextlib
import pickle
import struct
from collections.abc import Iterator
from posix import urandom
from typing import Any, NamedTuple

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.tasks.payload import checksum, store
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._tasks.residents.messages import Body
from dsm_native._tasks.residents.storage import discard, swap
from dsm_native._tasks.scheduling.payloads import LARGE_BYTES, private_copy
from dsm_native.exceptions import DSMError, KeyNotFoundError, StoreFullError

PARTS = OWN_REGIONS + "call parts"
COUNTS = OWN_REGIONS + "call part counts"
HOLDERS = OWN_REGIONS + "call part holders"
PART_BYTES_MIN = 8192
_COMPARED_BYTES = 1 << 16
_DIGEST = struct.Struct("<QQ")  # a checksum and a length
# The opcodes that a pickler writes outside frames, and the size of the length that follows each.
_LENGTH_BYTES = {
    **dict.fromkeys(pickle.FRAME + pickle.BINBYTES8 + pickle.BINUNICODE8 + pickle.BYTEARRAY8, 8),
    **dict.fromkeys(pickle.BINBYTES + pickle.BINUNICODE, 4),
}

Reference = bytes | tuple[bytes]  # a small part itself, or the key of a stored one


class Part(NamedTuple):
    """A part of a call. Only one with a digest is stored apart."""

    data: Any
    digest: bytes = b""
    is_digest_exact: bool = False  # whether it is cryptographic, so that no comparison is needed


def split_body(body: Body) -> list[Part]:
    """Return the buffers of an encoded call, followed by the parts of its pickle."""
    data, buffers = body
    views = [memoryview(buffer) for buffer in buffers]
    if len(data) <= LARGE_BYTES:
        return [*map(_describe, views), Part(data)]
    return [*map(_describe, (*views, *_split_pickle(memoryview(data))))]


def _describe(view: memoryview) -> Part:
    if len(view) < PART_BYTES_MIN:
        return Part(view)
    return Part(view, _DIGEST.pack(checksum(view), len(view)))


def _split_pickle(data: memoryview) -> Iterator[memoryview]:
    """Cut around each frame and large string. A cut at any other place would be correct too."""
    start = at = 0
    while at < len(data):
        width = _LENGTH_BYTES.get(data[at], 0)
        first = at + 1 + width
        at = min(len(data), first + int.from_bytes(data[at + 1 : first], "little"))
        if at - first >= PART_BYTES_MIN:
            yield data[start:first]
            # The last frame usually has the end of the function and the arguments, which differ.
            step = PART_BYTES_MIN if at == len(data) else at - first
            yield from (data[cut : cut + step] for cut in range(first, at, step))
            start = at
    yield data[start:]


class SharedParts:
    """One process's access to the stored parts. Any thread may use it."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._parts, self._counts, self.holders = (
            cached_region(handle, name) for name in (PARTS, COUNTS, HOLDERS)
        )

    def retain(self, holder: Any, parts: list[Part]) -> list[Reference]:
        """Store the parts until `release(holder)`. After an error, none is retained."""
        keys: list[bytes] = []
        if large := [part for part in parts if part.digest]:
            try:
                self.holders.put(holder, [part.digest for part in large])
                keys.extend(map(self._add_use, large))
                self.holders.put(holder, keys)
            except BaseException:
                with contextlib.suppress(DSMError):
                    discard(self.holders, holder)
                    for key in keys:
                        self._remove_use(key)
                raise
        remaining = iter(keys)
        return [(next(remaining),) if part.digest else bytes(part.data) for part in parts]

    def _add_use(self, part: Part) -> bytes:
        while True:
            (key, count), version = versioned(self._counts, part.digest, (b"", 0))
            if not version or not (part.is_digest_exact or self._equals(key, part.data)):
                break
            if swap(self._counts, part.digest, version, (key, count + 1)):
                return bytes(key)
        key = part.digest + urandom(8)
        store(self._handle, self._parts._index, key, [part.data])
        with contextlib.suppress(StoreFullError):  # the part is then not shared
            swap(self._counts, part.digest, 0, (key, 1))
        return key

    def _equals(self, key: bytes, data: memoryview) -> bool:
        try:
            stored = self.read((key,))
        except KeyNotFoundError:
            return False
        # Comparing views directly would unpack each byte.
        cuts = (slice(at, at + _COMPARED_BYTES) for at in range(0, len(data), _COMPARED_BYTES))
        return all(bytes(stored[cut]).startswith(data[cut]) for cut in cuts)

    def read(self, reference: Reference) -> memoryview:
        """Return a read-only view of a part. Raises KeyNotFoundError after its release."""
        if isinstance(reference, bytes):
            return memoryview(reference)
        return memoryview(self._parts.view(reference[0]))

    def read_body(self, references: list[Reference], buffers: int) -> Body:
        """Undo `split_body` for a call with this number of buffers. They are private copies."""
        data = bytearray()
        for reference in references[buffers:]:  # one view at a time, because each needs a pin
            data += self.read(reference)
        return data, [private_copy(self.read(one)) for one in references[:buffers]]

    def release(self, holder: Any) -> None:
        """End a holder's uses. Any number of processes may call this."""
        keys = self.holders.get(holder)
        if keys is not None and discard(self.holders, holder):
            for key in keys:
                with contextlib.suppress(StoreFullError):  # `sweep` corrects the count
                    self._remove_use(key)

    def _remove_use(self, key: bytes) -> None:
        while True:
            count, version = self._read_count(key)
            rest = (key, count - 1) if count > 1 else None
            if not version or swap(self._counts, key[: _DIGEST.size], version, rest):
                break
        if rest is None:
            discard(self._parts, key)

    def _read_count(self, key: bytes) -> tuple[int, int]:
        """Return a part's count and the count's version, or zeros if it is not listed."""
        (listed, count), version = versioned(self._counts, key[: _DIGEST.size], (b"", 0))
        return (count, version) if listed == key else (0, 0)

    def is_abandoned(self) -> bool:
        """Return whether parts are stored although no call has any."""
        return len(self._parts) > 0 and len(self.holders) == 0

    def sweep(self) -> None:
        """Delete the parts that no holder lists. A holder that comes later changes the count."""
        versions = {key: self._read_count(key)[1] for key in self._parts}
        used = {key for holder in self.holders for key in self.holders.get(holder, ())}
        for key, version in versions.items():
            digest = key[: _DIGEST.size]
            if key not in used and digest not in used:
                if version:
                    swap(self._counts, digest, version, None)
                if not self._read_count(key)[1]:
                    discard(self._parts, key)
