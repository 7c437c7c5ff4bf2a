"""The hits and misses of each cache, summed over all processes.

A read counts in its own process only. The maintenance thread adds the new counts to a hidden region
once a second, so a process that is killed loses those of its last second.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.regions.hidden import cached_region
from dsm_native.exceptions import DSMError

if TYPE_CHECKING:
    from dsm_native._store.cache.state import CacheState

_REGION = OWN_REGIONS + "reads"  # (the cache's name, 0 for hits or 1 for misses) -> count


def publish_reads(cache: CacheState) -> None:
    """Add the reads since the last call to the totals. After an error, the next call adds them."""
    published = cache._published_reads
    with contextlib.suppress(DSMError):
        for index, count in enumerate((cache._hits, cache._misses)):
            # `cache_clear` of a memoized function resets the counts.
            if new := count - published[index] if count >= published[index] else count:
                cached_region(cache._handle, _REGION).add((cache.name, index), new, timeout=0)
            published[index] = count


def read_totals(handle: Handle, name: str) -> tuple[int, int]:
    """Return the published hits and misses of a cache."""
    if _REGION not in handle.region_numbers():
        return 0, 0
    region = cached_region(handle, _REGION)
    return region.get((name, 0), 0), region.get((name, 1), 0)
