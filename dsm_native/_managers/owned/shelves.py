"""Shelves: objects that hold dozens of the values of one bulk call.

Storing or deleting an object takes microseconds, which would be most of the time of such a call.
`_native/managers/shelves.pxi` has the format. Each shelf has a mask, a small object with a bit for
each value that is in use. After a container has dropped some of the values, `release`

    1. has the shelf and its mask deleted, if no bit remains or the mask is gone
    2. otherwise clears their bits, with a conditional put
    3. replaces a mostly unused shelf with one of only the live values, with a conditional put

Bits are only cleared, and a value keeps its slot. Any process may therefore repeat these steps, and
a kill between them loses no value.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from contextlib import suppress
from posix import urandom
from typing import Any

from dsm_native._base.per_process import PerProcess
from dsm_native._native.managers import entries as codec
from dsm_native._native.waiting import version_of
from dsm_native._store.regions.region import DirectRegion
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    StoreFullError,
    VersionConflictError,
)

REFERENCE_MIN = 3 << 61  # above every result of `new_number`
NUMBERS_PER_SHELF = 64


def _count_from_random_start() -> itertools.count[int]:
    start = (int.from_bytes(urandom(8)) >> 4) & -NUMBERS_PER_SHELF
    return itertools.count(REFERENCE_MIN + start, NUMBERS_PER_SHELF)


_first_references = PerProcess(_count_from_random_start)


def build_shelves(entries: list[Any], size_min: int) -> dict[int, Any]:
    """Replace entries longer than `size_min` with references. Returns the objects to store."""
    return codec.build_shelves(entries, size_min, _first_references.get())


class Shelves:
    """One process's access to the shelves of a manager. It is thread-safe."""

    def __init__(self, region: DirectRegion) -> None:
        self._region = region
        # Bits by shelf that a full store or a stopped process has kept us from clearing.
        self._postponed: dict[int, int] = {}

    def release(self, entries: Iterable[Any]) -> list[int]:
        """Release the references among the entries. Returns the objects to delete."""
        objects, masks = codec.group_references(entries)
        has_failed = False
        while masks or (self._postponed and not has_failed):
            timeout = None if masks and not has_failed else 0  # wait for a stopped process once
            try:
                shelf, bits = (masks or self._postponed).popitem()
            except KeyError:  # another thread was faster
                break
            bits |= self._postponed.pop(shelf, 0)
            try:
                if not self._clear_bits(shelf, bits, timeout):
                    objects += shelf, shelf + 1
            except (StoreFullError, LockTimeoutError):
                self._postponed[shelf] = bits | self._postponed.get(shelf, 0)
                has_failed = True
        return objects

    def _clear_bits(self, shelf: int, bits: int, timeout: float | None) -> bool:
        """Return whether the shelf is still in use."""
        region = self._region
        while True:
            try:
                mask, version = region.get_versioned(shelf + 1)
                if not (live := mask & ~bits):
                    return False
                region.put(shelf + 1, live, if_version=version, timeout=timeout)
                smaller = codec.compact_shelf(region, shelf, live)
                if smaller and (version := version_of(region, shelf)):  # do not recreate it
                    with suppress(StoreFullError):
                        region.put(shelf, smaller, if_version=version, timeout=timeout)
                return True
            except (KeyNotFoundError, codec.MissingPartError):
                return False
            except VersionConflictError:
                pass
