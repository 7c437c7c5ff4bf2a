"""Reads and writes of several keys of a cache that are atomic with respect to each other.

Writers of batches take one lock per cache, and keep a sequence number odd while they write. A
reader checks that neither that number nor any of its entries has changed, and takes the lock only
if it meets a writer. A writer that is killed leaves a part of its batch, and the next holder of the
lock makes the number even again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cache import PRESENT, Entry
from dsm_native.cache.cache import Cache
from dsm_native.cache.storage import NO_VALUE
from dsm_native.cache.waiting import run_locked
from dsm_native.exceptions import LockTimeoutError
from dsm_native.regions.hidden import kept_region
from dsm_native.sync.locks import Lock

_SEQUENCES = OWN_REGIONS + "batches"  # by the number of the cache
_PASSES_MAX = 64  # so that a key that changes all the time cannot starve a reader


def write_batch(cache: Cache[Any, Any], write: Callable[[], object]) -> None:
    """Call write(), whose changes `read_batch` sees together or not at all.

    Raises:
        LockTimeoutError: If another batch did not finish in time. Nothing was changed.
    """
    if cache._storage.saves:  # no lock may be held while a backing store works
        write()
        return
    handle, name = cache.handle, f"{_SEQUENCES}{cache.number}"
    sequences = kept_region(handle, _SEQUENCES)

    def write_with_odd_sequence() -> None:
        odd = sequences.get(cache.number, 0) + 1 | 1
        sequences[cache.number] = odd
        try:
            write()
        finally:
            sequences[cache.number] = odd + 1

    lock = handle.kept.get(name) or handle.kept.setdefault(name, Lock(handle, name, False))
    if not run_locked(lock, handle.lock_timeout, write_with_odd_sequence):
        raise LockTimeoutError(
            f"cannot access several keys of cache {cache.name!r}: {lock.holder} did not finish its "
            f"batch within {handle.lock_timeout} s. Nothing was changed; check that process"
        )


def read_batch(cache: Cache[Any, Any], keys: list[Any]) -> dict[Any, Any]:
    """Return the values of those keys that have one, as of one instant."""
    if cache._storage.loads or len(keys) < 2:
        values = zip(keys, cache.get_many(keys, NO_VALUE), strict=True)
        return {key: value for key, value in values if value is not NO_VALUE}
    sequences = kept_region(cache.handle, _SEQUENCES)
    sequence = sequences.get(cache.number, 0)
    entries = [] if sequence & 1 else _stable_entries(cache, keys)
    if not entries or sequences.get(cache.number, 0) != sequence:
        entries.clear()
        write_batch(cache, lambda: entries.extend(_stable_entries(cache, keys)))
    found = {}
    for key, entry in zip(keys, entries, strict=True):
        if entry.state == PRESENT and cache._usable(entry):
            cache._count_hit(entry)
            found[key] = entry.value
        else:
            cache._misses += 1
    return found


def _stable_entries(cache: Cache[Any, Any], keys: list[Any]) -> list[Entry]:
    """Read the entries until two passes in a row find the same versions."""
    entries = [*map(cache._entry, keys)]
    for _ in range(_PASSES_MAX):
        earlier, entries = entries, [*map(cache._entry, keys)]
        if [one.version for one in earlier] == [one.version for one in entries]:
            break
    return entries
