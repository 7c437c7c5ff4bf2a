"""What lies in the caches of a cluster, for those who do not know their storages: the command
line, and `restore`.

The names of a cache's regions are here too. Checkpoints hold all of them, as at one instant.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import Any

from dsm_native._base.validation import SAVED_REGIONS
from dsm_native._native.handle import Handle
from dsm_native._native.near import Holders, Skimmer
from dsm_native.cache.entry import NOTHING, PRESENT, Entry, look
from dsm_native.exceptions import UsageError
from dsm_native.regions.hidden import hidden_region, kept_region

PREFIX = SAVED_REGIONS + "cache:"
BOOKS = SAVED_REGIONS + "books:"  # of eviction
MARKS = SAVED_REGIONS + "marks:"  # of what is not in the storage yet
EXPIRING = SAVED_REGIONS + "expiring"  # settings of the caches that were made as regions
BACKED = SAVED_REGIONS + "backed"  # names of the caches that load from a storage
CLOCK = SAVED_REGIONS + "clock"


def expiring_regions(handle: Handle) -> list[str]:
    """Names of the regions that were made with `ttl=` or `max_bytes=`."""
    return sorted(kept_region(handle, EXPIRING)) if EXPIRING in handle.region_numbers() else []


def cache_sizes(handle: Handle) -> dict[str, int]:
    """Entries, expired ones included, of each cache that is not among the regions."""
    regions = expiring_regions(handle)
    names = (name for name in _names(handle) if name not in regions)
    return {name: len(kept_region(handle, PREFIX + name)) for name in names}


def _names(handle: Handle) -> list[str]:
    return [name.removeprefix(PREFIX) for name in handle.region_names() if name.startswith(PREFIX)]


class Contents:
    """Of one cache. Reads load nothing, and count for nothing."""

    def __init__(self, handle: Handle, name: str) -> None:
        known = handle.region_numbers()
        if PREFIX + name not in known:
            raise UsageError(f"cluster {handle.name!r} has no cache {name!r}")
        self._entries = entries = hidden_region(handle, PREFIX + name)
        self._skimmed = Skimmer(handle, name, entries.index, entries.replication_factor, True)
        self._marks = hidden_region(handle, MARKS + name) if MARKS + name in known else None
        self._shift = clock_shift(handle)
        self._bounded = BOOKS + name in known

    def _unsaved(self, key: Any) -> bool:
        return self._marks is not None and key in self._marks

    def _present(self, key: Any, entry: Entry) -> bool:
        now = time.monotonic() - self._shift
        return entry[0] == PRESENT and (now < entry[3] or self._unsaved(key))

    def get(self, key: Any, default: Any) -> Any:
        """The value, if it is there."""
        entry, _version = look(self._entries, key)
        return entry[1] if self._present(key, entry) else default

    def __iter__(self) -> Iterator[Any]:
        return (key for key in self._entries if self._present(key, look(self._skimmed, key)[0]))

    def resume(self, backed: bool) -> None:
        """See `resume_caches`. Holders hold nothing here, though they may be alive."""
        entries = self._entries
        held = Holders(
            entries.handle, entries.name, entries.index, entries.replication_factor, True
        )
        for key in list(entries):
            if self._marks is not None and key in self._marks:
                self._marks[key] = (-math.inf, 0, -math.inf, "")  # due at once
            elif backed or (found := held[key]) is Holders or (type(found) is tuple and found[4]):
                if self._bounded:  # it has its place in the queues until it is swept
                    entries[key] = NOTHING
                else:
                    del entries[key]


def clock_shift(handle: Handle) -> float:
    """Seconds by which the monotonic clock is ahead of that of the caches."""
    known = CLOCK in handle.region_numbers()
    return float(kept_region(handle, CLOCK).get("shift", 0.0)) if known else 0.0


def resume_caches(handle: Handle, taken_at: float, monotonic: float) -> None:
    """Before anybody uses a cluster that was filled from a checkpoint, taken when the two clocks
    showed these times. Values expire when they would have, by the wall clock. What a storage has,
    or somebody was loading or changing, is forgotten; what it did not have is to be saved.
    Unpickles nothing."""
    shift = (time.monotonic() - monotonic) - (time.time() - taken_at)
    if names := _names(handle):
        kept_region(handle, CLOCK)["shift"] = clock_shift(handle) + shift
    for name in names:
        backed = BACKED in handle.region_numbers() and name in kept_region(handle, BACKED)
        Contents(handle, name).resume(backed)
