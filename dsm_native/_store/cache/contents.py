"""The regions that make up a cache, and access to its entries without its settings.

The command line and `restore` use this access, because they do not know a cache's backing store.
Checkpoints hold all of these regions as of one instant.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from dsm_native._base.validation import EXPIRING, SAVED_REGIONS
from dsm_native._native.caches.cache import PRESENT, CacheCore
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.values.keys import EncodedKey
from dsm_native._store.regions.hidden import cached_region, expiring_regions
from dsm_native.exceptions import CorruptError, UsageError

ENTRIES = SAVED_REGIONS + "cache:"  # followed by the name of the cache
# Followed by the name. It exists for every write-back cache and holds its failed saves.
FAILURES = SAVED_REGIONS + "marks:"
# name -> (whether the limit counts entries, limit). `record_setting` adds other keys.
BOUNDS = SAVED_REGIONS + "bounds"
BACKED = SAVED_REGIONS + "backed"  # names of the caches that have a backing store
RETAINED = SAVED_REGIONS + "retained"  # name -> whether a full store must not evict from the cache
CLOCK = SAVED_REGIONS + "clock"


def lookup(handle: Handle, region: str, key: str, default: Any = None) -> Any:
    """Read from one of the regions above without creating it."""
    known = region in handle.region_numbers()
    return cached_region(handle, region).get(key, default) if known else default


def set_retained(handle: Handle, name: str, retained: bool) -> None:
    """Choose whether a full store spares a cache. It applies when the cache is next opened."""
    if lookup(handle, RETAINED, name, False) != retained:
        cached_region(handle, RETAINED)[name] = retained


def cache_names(handle: Handle) -> list[str]:
    """List all caches, including those that were opened as regions."""
    names = handle.region_names()
    return [name.removeprefix(ENTRIES) for name in names if name.startswith(ENTRIES)]


def cache_sizes(handle: Handle) -> dict[str, int]:
    """Count the entries, expired ones included, of each cache that is not listed as a region."""
    regions = {*expiring_regions(handle)}
    names = (name for name in cache_names(handle) if name not in regions)
    return {name: len(cached_region(handle, ENTRIES + name)) for name in names}


def clock_shift(handle: Handle) -> float:
    """Return the seconds by which the monotonic clock is ahead of the cache clock."""
    return float(lookup(handle, CLOCK, "shift", 0.0))


def list_encoded_keys(region: RegionCore) -> Iterator[EncodedKey]:
    """Decoding a key would import its enum, which this process may not have."""
    for stripe in range(region._handle.stripes):
        yield from map(EncodedKey, region._stripe_keys(stripe, True))


def has_refusals(cache: CacheCore) -> bool:
    """Return whether the backing store has refused a key that is still unsaved."""
    with contextlib.suppress(CorruptError):
        failures = cached_region(cache._handle, FAILURES + cache.name)
        keys = list_encoded_keys(failures) if len(failures) else ()
        # A restore records versions without an attempt.
        return any(cache._entry(key).dirty and failures.get(key, ())[1:] for key in keys)
    return True


class Entries(CacheCore):
    """The entries of an existing cache."""

    def __init__(self, handle: Handle, name: str) -> None:
        known = handle.region_numbers()
        if ENTRIES + name not in known:
            raise UsageError(f"cluster {handle.name!r} has no cache {name!r}; see `dsm stat`")
        self._objects: RegionCore = cached_region(handle, ENTRIES + name)
        as_region = lookup(handle, EXPIRING, name)
        evicts = as_region is None or as_region["max_bytes"] is not None
        super().__init__(
            handle,
            name,
            self._objects._index,
            self._objects.replication_factor,
            disposable=as_region is None and FAILURES + name not in known,
            yields=evicts and not lookup(handle, RETAINED, name),
        )
        self._shift = clock_shift(handle)

    def __iter__(self) -> Iterator[Any]:
        return filter(self.__contains__, self._objects)

    _has_refusals = has_refusals


def open_write_back(handle: Handle) -> list[Entries]:
    """Return the entries of each write-back cache."""
    regions = handle.region_numbers()
    return [Entries(handle, name) for name in cache_names(handle) if FAILURES + name in regions]


class Contents(Entries):
    """A cache as the command line sees it. Reading loads nothing and counts no hit."""

    def get(self, key: Any, default: Any = None, *, consistency: str | None = None) -> Any:
        """Return the cached value, or `default`."""
        entry = self._entry(key)
        return entry.value if entry.state == PRESENT and self._usable(entry) else default
