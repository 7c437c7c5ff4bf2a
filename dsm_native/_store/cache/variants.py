"""Records the variants of each memoized function, so that an invalidation reaches all of them.

A process records a variant before it computes a result under it. The list is never evicted, and
checkpoints hold it with the results. It stops growing at a limit, and then stands for any variant.

The entry `VARIANT=EARLIER` of an earlier release stands for keys with the second variant.

A function also has a short list of *notes*, of which the oldest are dropped.
"""

from __future__ import annotations

from typing import Any

from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.contents import BOUNDS, lookup
from dsm_native._store.cache.writes import until_unchanged
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native.exceptions import LimitError, StoreFullError

VARIANTS_MAX = 64
_VARIANTS = "\0variants:"  # followed by the names of a cache and a function, as a key of BOUNDS
_NOTES, _NOTES_MAX = "\0notes:", 32  # likewise


def record_variant(cache: Cache[Any, Any], function: str, variant: str) -> bool:
    """Add a variant to the list of a function. Return False if the store is full."""
    key = f"{_VARIANTS}{cache.name}\0{function}"

    def attempt() -> bool:
        known, version = versioned(region := cached_region(cache._handle, BOUNDS), key, "")
        if variant not in (variants := _parse(known)) and len(variants) < VARIANTS_MAX:
            region.put(key, f"{known} {variant}", if_version=version)
        return True

    try:
        return until_unchanged(attempt)
    except (StoreFullError, LimitError):
        cache._warn_full()
        return False


def list_variants(cache: Cache[Any, Any], function: str) -> list[str] | None:
    """Return the variants of a function, or None if the list may be incomplete."""
    key = f"{_VARIANTS}{cache.name}\0{function}"
    variants = _parse(lookup(cache._handle, BOUNDS, key, ""))
    return [*dict.fromkeys(variants)] if len(variants) < VARIANTS_MAX else None


def add_note(cache: Cache[Any, Any], subject: str, note: str) -> bool:
    """Record a word about a function. Return False if the store is full."""
    key = f"{_NOTES}{cache.name}\0{subject}"

    def attempt() -> bool:
        known, version = versioned(region := cached_region(cache._handle, BOUNDS), key, "")
        if note not in (notes := known.split()):
            region.put(key, " ".join([*notes, note][-_NOTES_MAX:]), if_version=version)
        return True

    try:
        return until_unchanged(attempt)
    except (StoreFullError, LimitError):
        cache._warn_full()
        return False


def has_note(cache: Cache[Any, Any], subject: str, note: str) -> bool:
    """Return whether `add_note` has recorded a word."""
    return note in lookup(cache._handle, BOUNDS, f"{_NOTES}{cache.name}\0{subject}", "").split()


def _parse(entries: str) -> list[str]:
    return [it.rpartition("=")[2] for it in entries.split()]
