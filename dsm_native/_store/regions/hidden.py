"""Opens the internal regions in which the package stores its own objects."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from dsm_native._base.validation import EXPIRING
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.region import RegionCore
from dsm_native.exceptions import KeyNotFoundError


def hidden_region(handle: Handle, name: str, copies: int | None = None) -> RegionCore:
    """Open or create a region named with OWN_REGIONS. `copies` defaults to the cluster's factor."""
    settings = handle.open_region(name, handle.replicas if copies is None else copies, True, False)
    return RegionCore(handle, name, *settings)


def cached_region(handle: Handle, name: str, copies: int | None = None) -> RegionCore:
    """Return an internal region that is opened once per attachment."""
    region: RegionCore | None = handle.kept.get(name)
    if region is None:
        region = handle.kept[name] = hidden_region(handle, name, copies)
    return region


def versioned(region: RegionCore, key: Any, absent: Any = None) -> tuple[Any, int]:
    """Return a key's value and version, or (absent, 0). The version suits `if_version`."""
    try:
        return region.get_versioned(key)
    except KeyNotFoundError:
        return absent, 0


def expiring_regions(handle: Handle) -> Collection[str]:
    """Return the names of the regions that were created with `ttl=` or `max_bytes=`."""
    return cached_region(handle, EXPIRING) if EXPIRING in handle.region_numbers() else ()
