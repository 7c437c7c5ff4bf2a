"""Changes of an entry that depend on what it holds: each reads, decides, and writes by version."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from dsm_native._native.caches.cache import UNKNOWN, Entry
from dsm_native._native.parsing import Count
from dsm_native._store.cache.entry import LOAD, PURPOSE, Holder, writers_of
from dsm_native.exceptions import (
    DSMError,
    KeyNotFoundError,
    KeyTypeError,
    StoreFullError,
    VersionConflictError,
)

if TYPE_CHECKING:
    from dsm_native._store.cache.state import CacheState

Result = TypeVar("Result")
_RELEASE_S = 0.1  # how long a failed call tries to remove its holder before maintenance does


def conflict(key: Any, expected: Count, found: int) -> VersionConflictError:
    """Return the error for a conditional change whose version does not match."""
    return VersionConflictError(
        f"{key!r} is at version {found}, not {expected}; read it again and retry", found
    )


def until_unchanged(attempt: Callable[[], Result]) -> Result:
    """Repeat a read and a conditional write until no other call changes the entry in between."""
    while True:
        try:
            return attempt()
        except VersionConflictError:
            continue


def drop(cache: CacheState, key: Any, entry: Entry, timeout: float | None = None) -> int:
    """Delete an entry that was just read. Raises VersionConflictError if it has changed."""
    try:
        return cache._drop(key, entry.version, timeout)
    except KeyNotFoundError:
        raise conflict(key, entry.version, 0) from None


def join(cache: CacheState, key: Any, holder: Holder) -> None:
    """Add a holder that changes the backing store. A running load loses its right to store."""

    def attempt() -> None:
        entry = cache._entry(key)
        cache._amend(key, entry, (*writers_of(entry), holder), keep_value=cache._usable(entry))

    until_unchanged(attempt)


def forget(
    cache: CacheState, key: Any, holder: Holder | None = None, timeout: float | None = None
) -> bool:
    """Drop a clean value, and remove `holder`. Other writers keep holding the key.

    Returns:
        False if the entry is dirty, and therefore unchanged.
    """

    def attempt() -> bool:
        entry = cache._entry(key)
        if not entry.version or entry.dirty:
            return not entry.dirty
        if others := tuple(other for other in writers_of(entry) if other != holder):
            cache._amend(key, entry, others, keep_value=False, timeout=timeout)
        else:
            drop(cache, key, entry, timeout)
        cache._notify("invalidate", key)
        return True

    return until_unchanged(attempt)


def release(cache: CacheState, key: Any, holder: Holder, timeout: float) -> None:
    """Remove the holder of a call that has failed, if the entry still lists it.

    A loader leaves the old value. A writer leaves none, because the backing store is in doubt.
    """

    def attempt() -> None:
        entry = cache._entry(key)
        if holder not in entry.holders:
            return
        if holder[PURPOSE] != LOAD:
            forget(cache, key, holder, timeout)
        elif entry.state == UNKNOWN:
            drop(cache, key, entry, timeout)
        else:
            try:
                cache._amend(key, entry, (), timeout=timeout)
            except StoreFullError:
                drop(cache, key, entry, timeout)

    with contextlib.suppress(KeyTypeError):  # the call failed on its key, so it holds nothing
        until_unchanged(attempt)


def release_abandoned(cache: CacheState) -> None:
    """Remove the holders that failed calls of this process could not remove."""
    for item in list(cache._abandoned):
        try:
            release(cache, *item, _RELEASE_S)
        except DSMError:
            continue
        with contextlib.suppress(ValueError):  # another thread was faster
            cache._abandoned.remove(item)
