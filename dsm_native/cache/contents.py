"""What lies in the caches of a cluster, for those who do not know their storages: the command
line, and `restore`.

The names of a cache's regions are here too. Checkpoints hold all of them, as at one instant.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import Any

from dsm_native._native.handle import Handle
from dsm_native._native.near import Skimmer
from dsm_native.cache.entry import LOAD, NOTHING, PRESENT, UNKNOWN, Entry, look
from dsm_native.exceptions import DSMError, UsageError
from dsm_native.objects.hidden import hidden_region, kept_region
from dsm_native.settings import SAVED_REGIONS

PREFIX = SAVED_REGIONS + "cache:"
BOOKS = SAVED_REGIONS + "books:"  # of eviction
MARKS = SAVED_REGIONS + "marks:"  # of what is not in the storage yet
EXPIRING = SAVED_REGIONS + "expiring"  # settings of the caches that were made as regions
BACKED = SAVED_REGIONS + "backed"  # names of the caches that load from a storage
_SAME_CLOCK_S = 0.1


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
        self._bounded = BOOKS + name in known

    def _unsaved(self, key: Any) -> bool:
        return self._marks is not None and key in self._marks

    def _present(self, key: Any, entry: Entry) -> bool:
        return entry[0] == PRESENT and (time.monotonic() < entry[3] or self._unsaved(key))

    def get(self, key: Any, default: Any) -> Any:
        """The value, if it is there."""
        entry, _version = look(self._entries, key)
        return entry[1] if self._present(key, entry) else default

    def __iter__(self) -> Iterator[Any]:
        return (key for key in self._entries if self._present(key, look(self._skimmed, key)[0]))

    def resume(self, shift: float, backed: bool) -> None:
        """See `resume_caches`."""
        for key in list(self._entries):
            unsaved = self._unsaved(key)
            if unsaved and self._marks is not None:
                self._marks[key] = (-math.inf, 0, -math.inf, "")  # due at once
            try:
                made = NOTHING if backed and not unsaved else self._resumed(key, shift)
            except DSMError:
                raise
            except Exception:  # it cannot be unpickled here
                made = None if unsaved else NOTHING
            if made is NOTHING and not self._bounded:
                del self._entries[key]
            elif made is not None:  # NOTHING has its place in the queues until it is swept
                self._entries[key] = made

    def _resumed(self, key: Any, shift: float) -> Entry | None:
        """None if it stays as it is. Its holders hold nothing here, though they may be alive."""
        found = self._skimmed[key]
        if type(found) is not tuple or not (found[4] or (shift and found[2] < math.inf)):
            return None
        state, value, fresh, expires, holders = self._entries[key]
        if state == UNKNOWN or any(one[0] != LOAD for one in holders):
            return NOTHING
        return state, value, fresh + shift, expires + shift, ()


def resume_caches(handle: Handle, taken_at: float, monotonic: float) -> None:
    """Before anybody uses a cluster that was filled from a checkpoint, taken when the two clocks
    showed these times. Values expire when they would have, by the wall clock. What a storage has
    is forgotten, since that may have changed; what it did not have is to be saved."""
    shift = (time.monotonic() - monotonic) - (time.time() - taken_at)
    for name in _names(handle):
        backed = BACKED in handle.region_numbers() and name in kept_region(handle, BACKED)
        Contents(handle, name).resume(shift if abs(shift) > _SAME_CLOCK_S else 0.0, backed)
