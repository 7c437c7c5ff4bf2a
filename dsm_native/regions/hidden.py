"""Regions of the package itself, for what it keeps as objects: no user sees them."""

from __future__ import annotations

from typing import Any

from dsm_native._native.handle import Handle
from dsm_native._native.region import RegionCore
from dsm_native.exceptions import KeyNotFoundError


def hidden_region(handle: Handle, name: str, copies: int | None = None) -> RegionCore:
    """Opened or made; its name begins with OWN_REGIONS. copies: default, the cluster's."""
    made = handle.open_region(name, handle.replicas if copies is None else copies, True, False)
    return RegionCore(handle, name, *made)


def kept_region(handle: Handle, name: str) -> RegionCore:
    """The same, opened once for the attachment."""
    found: RegionCore | None = handle.kept.get(name)
    if found is None:
        found = handle.kept[name] = hidden_region(handle, name)
    return found


def versioned(region: RegionCore, key: Any, absent: Any = None) -> tuple[Any, int]:
    """Value and version; (absent, 0) of a key that is not there, which `if_version` takes."""
    try:
        return region.get_versioned(key)
    except KeyNotFoundError:
        return absent, 0
