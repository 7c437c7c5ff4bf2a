"""Records the variants of each memoized function, so that an invalidation reaches all of them.

A process records a variant before it computes a result under it. The list is never evicted, and
checkpoints hold it with the results. It stops growing at a limit, and then stands for any variant.
"""

from __future__ import annotations

from typing import Any

from dsm_native.cache.cache import Cache
from dsm_native.cache.contents import BOUNDS, lookup
from dsm_native.cache.writes import until_unchanged
from dsm_native.exceptions import LimitError, StoreFullError
from dsm_native.regions.hidden import cached_region, versioned

VARIANTS_MAX = 64
_VARIANTS = "\0variants:"  # followed by the names of a cache and a function, as a key of BOUNDS


def record_variant(cache: Cache[Any, Any], function: str, variant: str) -> bool:
    """Add a variant to the list of a function. Return False if the store is full."""
    key = f"{_VARIANTS}{cache.name}\0{function}"

    def attempt() -> None:
        known, version = versioned(region := cached_region(cache._handle, BOUNDS), key, "")
        if variant not in (variants := known.split()) and len(variants) < VARIANTS_MAX:
            region.put(key, f"{known} {variant}", if_version=version)

    try:
        until_unchanged(attempt)
    except (StoreFullError, LimitError):
        cache._warn_full()
        return False
    return True


def list_variants(cache: Cache[Any, Any], function: str) -> list[str] | None:
    """Return the variants of a function, or None if the list may be incomplete."""
    key = f"{_VARIANTS}{cache.name}\0{function}"
    variants: list[str] = lookup(cache._handle, BOUNDS, key, "").split()
    return variants if len(variants) < VARIANTS_MAX else None
