"""Conditional writes for the records of residents, and the headroom that keeps them writable.

Any put may need memory, so accepted work could not advance in a store that is full. The headroom is
a few placeholder values. A write that adds work restores it first, and fails if that is impossible.
A write that advances accepted work deletes it when the store is full.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.region import RegionCore
from dsm_native._store.regions.hidden import cached_region
from dsm_native.exceptions import KeyNotFoundError, StoreFullError, VersionConflictError

Result = TypeVar("Result")

HEADROOM = OWN_REGIONS + "resident headroom"
_HEADROOM_KEYS = 16  # several, because each node's segment fills separately
_HEADROOM_VALUE_BYTES = 20_000


def swap(region: RegionCore, key: Any, version: int, value: Any) -> bool:
    """Write a key that has this version, or delete it for None. Return whether that happened."""
    try:
        if value is None:
            region.delete(key, if_version=version)
        else:
            region.put(key, value, if_version=version)
    except (VersionConflictError, KeyNotFoundError):
        return False
    return True


def discard(region: RegionCore, key: Any) -> bool:
    """Delete a key. Return False if it was absent."""
    try:
        region.delete(key)
    except KeyNotFoundError:
        return False
    return True


def restore_headroom(handle: Handle) -> None:
    """Store the missing placeholders, or raise StoreFullError."""
    region = cached_region(handle, HEADROOM)
    if 0 not in region:  # it is stored last and deleted first
        for key in reversed(range(_HEADROOM_KEYS)):
            swap(region, key, 0, bytes(_HEADROOM_VALUE_BYTES))


def release_headroom(handle: Handle) -> None:
    """Delete the placeholders."""
    region = cached_region(handle, HEADROOM)
    for key in range(_HEADROOM_KEYS):
        if key in region:
            discard(region, key)


def use_headroom(handle: Handle, write: Callable[..., Result], *arguments: Any) -> Result:
    """Call `write`. If the store is full, release the headroom and call it once more."""
    try:
        return write(*arguments)
    except StoreFullError:
        release_headroom(handle)
    return write(*arguments)
