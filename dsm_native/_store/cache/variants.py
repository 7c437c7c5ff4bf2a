"""Records the variants of each memoized function, so that an invalidation reaches all of them.

A process records a variant before it computes a result under it. The list is never evicted, and
checkpoints hold it with the results. It stops growing at a limit, and then stands for any variant.

The first variant of a function may take over the results of a release that recorded none. Its entry
is then `VARIANT=EARLIER`, and its keys have the earlier variant.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.contents import BOUNDS, lookup
from dsm_native._store.cache.writes import until_unchanged
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native.exceptions import LimitError, StoreFullError

VARIANTS_MAX = 64
_VARIANTS = "\0variants:"  # followed by the names of a cache and a function, as a key of BOUNDS


def record_variant(
    cache: Cache[Any, Any],
    function: str,
    variant: str,
    find_earlier: Callable[[], str | None] = lambda: None,
) -> str | None:
    """Add a variant to the list of a function.

    Returns:
        The variant to write in keys, or None if the store is full.
    """
    key = f"{_VARIANTS}{cache.name}\0{function}"

    def attempt() -> str:
        known, version = versioned(region := cached_region(cache._handle, BOUNDS), key, "")
        if variant in (variants := _parse(known)) or len(variants) >= VARIANTS_MAX:
            return variants.get(variant, variant)
        earlier = None if variants else find_earlier()
        entry = f"{variant}={earlier}" if earlier else variant
        region.put(key, f"{known} {entry}", if_version=version)
        return earlier or variant

    try:
        return until_unchanged(attempt)
    except (StoreFullError, LimitError):
        cache._warn_full()
        return None


def list_variants(cache: Cache[Any, Any], function: str) -> list[str] | None:
    """Return the variants of a function, or None if the list may be incomplete."""
    key = f"{_VARIANTS}{cache.name}\0{function}"
    variants = _parse(lookup(cache._handle, BOUNDS, key, ""))
    return [*variants.values()] if len(variants) < VARIANTS_MAX else None


def _parse(entries: str) -> dict[str, str]:
    return {it.partition("=")[0]: it.rpartition("=")[2] for it in entries.split()}
