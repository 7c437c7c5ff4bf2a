"""Atomic writes of several keys of a cache, and the calls by which adapters respect them.

The writer of a batch holds one lock per cache. It records the batch in a hidden region, makes a
sequence number odd, writes the keys, and makes the number even. If it is killed while the number is
odd, the next holder of the lock completes the batch from that record.

    number             the sequence number of the cache with that number
    (number, "keys")   the keys of the running batch
    (number, "values") their expiration time and their pickled values

A batch without recorded values is completed by deleting its keys. That applies to deletions, and to
values that are too large to record or that the completing process cannot unpickle.

A call on one key takes the lock only if a running batch includes that key. `read_batch` takes it if
any batch ran during its reads. A cache that saves to a backing store has no batches, because no
lock may be held while the store works.
"""

from __future__ import annotations

import contextlib
import operator
import pickle
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from numbers import Number
from typing import Any

from dsm_native._base.awaiting import STALL_POLL_S
from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.caches.cache import PRESENT, Entry
from dsm_native._native.regions.mirror import encoded_key
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.stalls import is_in_step, is_still_stalled, must_stall, raise_stall
from dsm_native._native.values import stored_names
from dsm_native._native.values.pickles import call_copying
from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.storage import NO_VALUE
from dsm_native._store.cache.waiting import run_locked
from dsm_native._store.cache.writes import until_unchanged
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync.locks import Lock
from dsm_native.exceptions import (
    DSMError,
    KeyNotFoundError,
    KeyTooLongError,
    LockTimeoutError,
    StoreFullError,
    ValueTypeError,
    VersionConflictError,
)

RECORD_BYTES_MAX = 16 << 20  # a larger record would evict too many entries
_BATCHES = OWN_REGIONS + "batches"
_PASSES_MAX = 64  # so that a key that changes all the time cannot starve a reader
_KEY_BYTES_MAX = 1 << 16  # including the byte for the key's type

_locks = PerHandle(lambda handle, name: Lock(handle, name, False), inherited=True)


def put_batch(
    cache: Cache[Any, Any], items: Mapping[Any, Any], ttl: float | None = None
) -> list[Any]:
    """Store several values atomically. An invalid key or an unpicklable value stores nothing.

    Returns:
        The keys whose values were too large to be cached. Their old values are removed.

    Raises:
        LockTimeoutError: If another batch did not finish in time. Nothing was changed.
    """
    items = dict(items)
    for key in items:
        if (size := len(encoded_key(key))) > _KEY_BYTES_MAX:
            raise KeyTooLongError(
                f"cannot store a key of {size:,} bytes in cache {cache.name!r}: the limit is "
                f"{_KEY_BYTES_MAX:,}. Nothing was changed; use a hash of the key"
            )
    oversized: list[Any] = []

    def write() -> None:
        oversized.extend(key for key in items if not cache.put(key, items[key], ttl=ttl))

    if cache._storage.saves:
        write()
        return []  # the backing store has them all
    # This also runs a QuerySet before the lock is taken.
    pickled = call_copying(pickle.dumps, [*items.values()], 5)
    record = (cache._times(ttl)[1], pickled) if len(pickled) <= RECORD_BYTES_MAX else None
    _write(cache, [*items], record, write)
    return oversized


def delete_batch(cache: Cache[Any, Any], keys: Iterable[Any]) -> None:
    """Invalidate several keys atomically.

    Raises:
        LockTimeoutError: If another batch did not finish in time. Nothing was changed.
    """
    names = list(keys)
    if cache._storage.saves:
        cache.invalidate(*names)
    else:
        _write(cache, names, None, lambda: cache.invalidate(*names))


def await_batch(cache: Cache[Any, Any], key: Any = NO_VALUE) -> bool:
    """Wait for a running batch that includes the key, or for any batch if no key is given.

    Call this before writing one key. Returns whether there was such a batch.

    Raises:
        LockTimeoutError: If the batch did not finish in time.
    """
    batches = cached_region(cache._handle, _BATCHES)
    if not batches.get(cache._index, 0) & 1:
        return False
    if key is not NO_VALUE and key not in batches.get((cache._index, "keys"), ()):
        return False
    _run_exclusively(cache, lambda: None)
    return True


def read_key(cache: Cache[Any, Any], key: Any, default: Any = None) -> Any:
    """Return the value of one key. A value of a batch is returned only after the batch is done."""
    value = cache.get(key, default)
    if await_batch(cache, key):
        value = cache.get(key, default)
        await_batch(cache, key)
    return value


def has_key(cache: Cache[Any, Any], key: Any) -> bool:
    """Return whether a key has a value, with the guarantee of `read_key`."""
    found = key in cache
    if await_batch(cache, key):
        found = key in cache
        await_batch(cache, key)
    return found


def add_entry(cache: Cache[Any, Any], key: Any, value: Any, ttl: float) -> bool:
    """Store a value unless the key has one. Returns False too if it is too large to be cached."""
    await_batch(cache, key)
    try:
        return bool(cache.put(key, value, ttl=ttl, if_version=0)) or cache._storage.saves
    except VersionConflictError:
        return False
    except StoreFullError:
        if cache._storage.saves:
            raise
        cache._warn_full()  # as an unconditional put does
        return False


def add_number(cache: Cache[Any, Any], key: Any, delta: Any, ttl: float | None = None) -> Any:
    """Add to a number of any type atomically, and return the sum. The entry keeps its timeout.

    Args:
        cache: The cache.
        key: The key of the number.
        delta: The number to add.
        ttl: If given, a missing key starts at 0 and expires after this many seconds.

    Raises:
        KeyNotFoundError: If the key is missing and there is no `ttl`.
        ValueTypeError: If `delta` or the stored value is not a number.
    """
    await_batch(cache, key)
    try:
        return cache.increment(key, delta) if ttl is None else cache.add(key, delta, ttl=ttl)
    except ValueTypeError:  # the native counter takes only ints
        return until_unchanged(partial(_add_by_version, cache, key, delta, ttl))


def _add_by_version(cache: Cache[Any, Any], key: Any, delta: Any, ttl: float | None) -> Any:
    value, version, times = cache._current(key)
    if times is None:
        if ttl is None:
            raise KeyNotFoundError(key)
        value, times = 0, cache._times(ttl)
    if not isinstance(value, Number) or not isinstance(delta, Number):
        raise ValueTypeError(
            f"cannot add a {type(delta).__name__} to the {type(value).__name__} at {key!r} of "
            f"cache {cache.name!r}: both must be numbers"
        )
    total = operator.add(value, delta)
    cache._write(key, total, times, version, None)
    return total


def read_batch(cache: Cache[Any, Any], keys: list[Any]) -> dict[Any, Any]:
    """Return the values of those keys that have one, as of one instant."""
    if cache._storage.loads or len(keys) < 2:
        only_key = keys[0] if len(keys) == 1 else NO_VALUE
        await_batch(cache, only_key)
        values = zip(keys, cache.get_many(keys, NO_VALUE), strict=True)
        await_batch(cache, only_key)
        return {key: value for key, value in values if value is not NO_VALUE}
    batches = cached_region(cache._handle, _BATCHES)
    sequence = batches.get(cache._index, 0)
    entries = [] if sequence & 1 else _stable_entries(cache, keys)
    if not entries or batches.get(cache._index, 0) != sequence:
        entries.clear()
        _run_exclusively(cache, lambda: entries.extend(_stable_entries(cache, keys)))
    found = {}
    for key, entry in zip(keys, entries, strict=True):
        if entry.state == PRESENT and cache._usable(entry):
            cache._count_hit(entry)
            found[key] = entry.value
        else:
            cache._count_miss()
    return found


def _stable_entries(cache: Cache[Any, Any], keys: list[Any]) -> list[Entry]:
    """Read the entries until two passes in a row find the same versions."""
    entries = [*map(cache._entry, keys)]
    for _ in range(_PASSES_MAX):
        earlier, entries = entries, [*map(cache._entry, keys)]
        if [one.version for one in earlier] == [one.version for one in entries]:
            break
    return entries


def _write(
    cache: Cache[Any, Any],
    keys: list[Any],
    record: tuple[float, bytes] | None,
    write: Callable[[], object],
) -> None:
    batches, number = cached_region(cache._handle, _BATCHES), cache._index

    def write_with_odd_sequence() -> None:
        batches[number, "keys"] = keys
        _discard(batches, (number, "values"))  # a killed writer may have left them
        if record is not None:
            with contextlib.suppress(StoreFullError):
                batches[number, "values"] = record
        batches.add(number)
        try:
            write()
            _finish(batches, number)
        except DSMError as error:
            error.outcome = "unknown"  # the next holder completes the batch, or deletes its keys
            raise

    if keys:
        _run_exclusively(cache, write_with_odd_sequence)


def _finish(batches: RegionCore, number: int) -> None:
    batches.add(number)
    _discard(batches, (number, "values"))
    _discard(batches, (number, "keys"))


def _discard(batches: RegionCore, key: tuple[int, str]) -> None:
    if key in batches:
        with contextlib.suppress(KeyNotFoundError):
            batches.delete(key)


def _complete(cache: Cache[Any, Any], batches: RegionCore) -> None:
    """Complete the batch of a writer that was killed or interrupted."""
    keys = batches.get((cache._index, "keys"), ())
    try:
        expires, pickled = batches[cache._index, "values"]
        for key, value in zip(keys, stored_names.loads(pickled), strict=True):
            cache.put(key, value, ttl=max(expires - cache._now(), 1e-9))
    except LockTimeoutError:
        raise
    except Exception:  # there are no values, or this process cannot unpickle or store them
        cache.invalidate(*keys)
    _finish(batches, cache._index)


def _run_exclusively(cache: Cache[Any, Any], work: Callable[[], object]) -> None:
    """Call work() with the cache's batch lock held and no batch pending."""
    handle, name = cache._handle, f"{_BATCHES}{cache._index}"
    batches = cached_region(handle, _BATCHES)

    def complete_and_work() -> None:
        if batches.get(cache._index, 0) & 1:
            _complete(cache, batches)
        work()

    lock = _locks.get(handle, name)
    deadline = time.monotonic() + handle.lock_timeout
    limit = STALL_POLL_S if is_in_step() else handle.lock_timeout
    while not run_locked(lock, 0 if is_still_stalled() else limit, complete_and_work):
        holder = lock.holder
        error = LockTimeoutError(
            f"cannot access cache {cache.name!r}: {holder} did not finish writing several "
            f"keys within {handle.lock_timeout} s. Nothing was changed; check that process"
        )
        if must_stall(handle, holder.pid if holder else 0):
            raise_stall(handle, error)
        if not is_in_step() or time.monotonic() >= deadline:
            raise error
