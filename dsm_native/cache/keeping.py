"""How a value gets into a cache and out of it, with everything that must change along with it.

Mostly that is one put. If the cache has a bound, or the storage is to learn of the value later, it
is a transaction: the value, the mark of the unsaved key, the queues of eviction, and those that go.
A lock keeps the changers of the queues apart, which would else make each other try again.
"""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Any

from dsm_native._native.region import RegionCore
from dsm_native.cache.entry import value_of
from dsm_native.cache.eviction import COUNTED, LIMIT, MOVES, READS_MAX, Queues
from dsm_native.cache.storage import NO_VALUE
from dsm_native.cache.waiting import run_locked
from dsm_native.exceptions import LockTimeoutError, StoreFullError, VersionConflictError
from dsm_native.regions.transaction import RETRIES, transact

if TYPE_CHECKING:
    from collections.abc import Callable

    from dsm_native.cache.reading import CacheReader
    from dsm_native.regions.transaction import Transaction
    from dsm_native.sync.locks import Lock

ENTRY_BYTES = 256  # about what a value takes beside itself, in all regions of the cache
_READS_KEPT = 50_000


class Bound:
    """What a process needs to keep a cache within its bound."""

    def __init__(self, books: RegionCore, lock: Lock, reads: dict[Any, int]) -> None:
        self.books, self._lock = books, lock
        self.limit: int = books[LIMIT]
        self.counted: bool = books.get(COUNTED, False)  # the limit is of values, not of bytes
        self.reads = reads  # by key, of this process, since it last told them

    def alone(self, timeout: float | None, work: Callable[[], object]) -> None:
        """Calls work() while nobody else changes the queues."""
        limit = self.books.handle.lock_timeout if timeout is None else timeout
        if not run_locked(self._lock, limit, work):
            raise LockTimeoutError(f"for {limit:g} s: {self._lock!r}")

    def queues(self, tx: Transaction) -> Queues:
        """The queues within a transaction."""
        return Queues(tx.region(self.books), self.limit, self.reads)  # type: ignore[arg-type]

    def tell(self, cache: CacheReader) -> None:
        """Writes down what was read here, for the others who evict: some of it, if it is much."""
        if len(self.reads) > _READS_KEPT:
            self.reads.clear()
        for _ in range(10):
            some: dict[Any, int] = {}
            while self.reads and len(some) < 100:
                key, count = self.reads.popitem()
                some[key] = count
            if not some:
                return

            def note(tx: Transaction, some: dict[Any, int] = some) -> None:
                queues = self.queues(tx)
                for key, count in some.items():
                    queues.note(key, count)

            self.alone(None, partial(transact, cache, note, RETRIES, None))


def keep(
    cache: CacheReader,
    key: Any,
    made: Any,
    if_version: int | None = None,
    timeout: float | None = None,
    marks: RegionCore | None = None,
) -> int:
    """Puts what was made of a value, and returns its version; 0: it is larger than the bound.

    marks: where the key is to be marked as unsaved.
    """
    version = _keep(cache, key, made, if_version, timeout, marks)
    cache.news.tell("invalidate" if value_of(made) is NO_VALUE else "update", key)
    return version


def _keep(
    cache: CacheReader,
    key: Any,
    made: Any,
    if_version: int | None,
    timeout: float | None,
    marks: RegionCore | None,
) -> int:
    bound = cache.bound
    if bound is None and marks is None:
        return RegionCore.put(cache, key, made, if_version=if_version, timeout=timeout)
    done: list[Transaction] = []
    full = False

    def change(tx: Transaction) -> None:
        nonlocal full
        _compare(tx, cache, key, if_version)
        tx.put(key, made)
        if marks is not None:
            marked = tx.region(marks)  # type: ignore[arg-type]
            since = marked.get(key, (time.monotonic(),))[0]  # the first change counts
            marked.put(key, (since, 0, 0.0, ""))
        if bound is not None:
            full = _take_in(tx, cache, bound, key)
        done.append(tx)

    def commit() -> None:
        transact(cache, change, RETRIES, timeout)
        if bound is not None and full:
            _make_room(cache, bound, key)

    if bound is None:
        commit()
    else:
        bound.alone(timeout, commit)
    return done[-1].versions.get((cache.name, key), 0)


def drop(cache: CacheReader, key: Any, if_version: int | None, timeout: float | None = None) -> int:
    """Deletes what lies under the key. KeyNotFoundError, VersionConflictError."""
    bound = cache.bound
    if bound is None:
        return RegionCore.delete(cache, key, if_version=if_version, timeout=timeout)
    version = 0

    def change(tx: Transaction) -> None:
        nonlocal version
        version = _compare(tx, cache, key, if_version)
        tx.delete(key)
        queues = bound.queues(tx)
        queues.remove(key)
        queues.done()

    try:
        bound.alone(timeout, partial(transact, cache, change, RETRIES, timeout))
    except StoreFullError:  # its place in the queues stays until that is evicted
        return RegionCore.delete(cache, key, if_version=if_version, timeout=timeout)
    return version


def conflict(key: Any, expected: int, found: int) -> VersionConflictError:
    """For who may go on only if nothing has changed."""
    return VersionConflictError(f"{key!r} is at version {found}, not {expected}", found)


def _compare(tx: Transaction, cache: CacheReader, key: Any, if_version: int | None) -> int:
    if if_version is None:
        return 0
    _there = key in tx
    found = tx.reads[cache.name, key]
    if found != if_version:
        raise conflict(key, if_version, found)
    return found


def _take_in(tx: Transaction, cache: CacheReader, bound: Bound, key: Any) -> bool:
    """Whether there is still more than may be."""
    queues = bound.queues(tx)
    size = 1 if bound.counted else tx.written_bytes(key) + ENTRY_BYTES
    if size > bound.limit and cache.marks is None:
        queues.remove(key)
        tx.delete(key)
    else:
        queues.insert(key, size)
        _evict(tx, cache, queues, key)
    queues.done()
    return queues.full


def _make_room(cache: CacheReader, bound: Bound, key: Any) -> None:
    """Has others go until the bound is kept; what the storage does not have yet stays."""

    def evict(tx: Transaction) -> bool:
        queues = bound.queues(tx)
        if queues.full:
            _evict(tx, cache, queues, key)
            queues.done()
        return queues.full

    for _ in range(cache.stored_count() // MOVES * (READS_MAX + 1) + 1):
        if not transact(cache, evict, RETRIES, None):
            return


def _evict(tx: Transaction, cache: CacheReader, queues: Queues, newest: Any) -> None:
    marks: Any = () if cache.marks is None else tx.region(cache.marks)  # type: ignore[arg-type]
    for victim in queues.evict(lambda key: key == newest or key in marks or cache.held(tx, key)):
        if victim in tx:
            tx.delete(victim)
