"""The cache: a strong region whose values expire and are loaded, each once for all processes.

What lies in the region is told in `entry.py`, how a value is loaded in `loading.py`. Settings and
functions belong to the handle: each process passes its own, as a rule the same.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, NoReturn

from dsm_native import attached
from dsm_native._base.aliases.names import public
from dsm_native._base.validation import check_level
from dsm_native._native.region import RegionCore
from dsm_native.cache.entry import (
    CHANGE,
    LOAD,
    NOTHING,
    PRESENT,
    Holder,
    absent,
    holder,
    look,
    look_or_forget,
    stored,
)
from dsm_native.cache.keeping import conflict, drop, keep
from dsm_native.cache.reading import CacheReader
from dsm_native.cache.storage import beside
from dsm_native.exceptions import (
    KeyNotFoundError,
    UsageError,
    ValueTypeError,
    VersionConflictError,
)
from dsm_native.sync.channels import Channel


@public
class CacheInfo(NamedTuple):
    """As `functools.lru_cache` tells it; hits and misses are those of this process, maxsize is the
    cache's `maxsize` or `max_bytes`."""

    hits: int
    misses: int
    maxsize: int | None
    currsize: int


class Cache(CacheReader):
    """Made by `Cluster.cache`: a mapping that all processes share, and that may forget.

    Reading a key that is not there calls `load`, in one process, while the others wait for its
    result; if that process is killed, another one loads at once. `in`, `len` and iteration are
    about what is there, and load nothing; `len` reads every value, `cache_info` none. Values read
    are private copies.
    """

    def put(
        self,
        key: Any,
        value: Any,
        *,
        ttl: float | None = None,
        if_version: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> int:
        """Stores the value and returns its version. ttl: seconds until it expires, math.inf: never;
        by default, the cache's. The rest is as for `Region.put`.
        """
        check_level(consistency)
        made = stored(value, *self.times(ttl))
        if if_version == 0:  # what has expired is absent, and still has a version
            entry, if_version = self.known(key)
            if entry[0] == PRESENT:
                raise conflict(key, 0, if_version)
        return self._write(key, made, if_version, timeout)

    async def put_async(self, key: Any, value: Any, **options: Any) -> int:
        """As `put`, in an event loop, whose other tasks go on while the storage works."""
        if not self._storage.saves:
            return self.put(key, value, **options)
        return int(await beside(self.put, key, value, **options))

    async def delete_async(self, key: Any, **options: Any) -> int:
        """As `delete`, in an event loop, whose other tasks go on while the storage works."""
        return int(await beside(self.delete, key, **options))

    def _write(self, key: Any, made: Any, if_version: int | None, timeout: float | None) -> int:
        """Puts an entry whose value, or absence, is new to the storage."""
        return keep(self, key, made, if_version, timeout)

    def __setitem__(self, key: Any, value: Any) -> None:
        self.put(key, value)

    def put_many(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        *,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> None:
        """Stores many values; each is atomic."""
        check_level(consistency)
        pairs = items.items() if isinstance(items, Mapping) else items
        for key, value in pairs:
            self.put(key, value, timeout=timeout)

    def add(
        self,
        key: Any,
        difference: int = 1,
        *,
        delta: int | None = None,
        ttl: float | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> int:
        """Adds to the counter under the key and returns its new value; an absent one counts as 0.

        ttl: of a counter that begins here; one that is there expires when it would have.
        """
        if delta is not None:
            difference = delta
        check_level(consistency)
        while True:
            entry, version = self.known(key)
            state, value, fresh, expires, _holders = entry
            if state != PRESENT:
                value, (fresh, expires) = 0, self.times(ttl)
            if type(value) is not int or type(difference) is not int:
                raise ValueTypeError(f"{key!r}: add() needs ints, not {type(value).__name__}")
            made = stored(value + difference, fresh, expires)
            with contextlib.suppress(VersionConflictError):
                self._write(key, made, version, timeout)
                return int(value + difference)

    def touch(self, key: Any, ttl: float | None = None) -> bool:
        """Has the value expire `ttl` seconds from now; whether there is one."""
        while True:
            entry, version = look(self, key)
            if entry[0] != PRESENT or not self.usable(key, entry):
                return False
            times, writers = self.times(ttl), tuple(one for one in entry[4] if one[0] != LOAD)
            made = (*entry[:2], *times, writers) if writers else stored(entry[1], *times)
            with contextlib.suppress(VersionConflictError):
                super().put(key, made, if_version=version)
                return True

    def delete(
        self,
        key: Any,
        *,
        if_version: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> int:
        """Removes the value and returns the version at which it ended. KeyNotFoundError if there
        is none; a load that runs now keeps nothing all the same."""
        check_level(consistency)
        if self._storage.saves and not self._storage.deletes:
            raise UsageError(
                f"cache {self.name!r} was given no delete=; invalidate({key!r}) forgets the value"
            )
        if if_version is None:
            self._cancel_load(key)
        while True:
            entry, version = look(self, key)
            if not self.usable(key, entry) and self._storage.saves:
                if not if_version:  # who has a version has asked the storage already
                    _value, version = self.get_versioned(key)
            elif not self.usable(key, entry) or entry[0] != PRESENT:
                raise KeyNotFoundError(key)
            wanted = version if if_version is None else if_version
            try:
                if self._storage.saves:
                    return self._write(key, absent(*self.times(None)), wanted, timeout)
                version = drop(self, key, wanted, timeout)
                self.news.tell("invalidate", key)
                return version
            except VersionConflictError:
                if if_version is not None:
                    raise

    def pop(self, key: Any, *default: Any, **named: Any) -> Any:
        """As `Region.pop`, with what is said of `delete`."""
        self._cancel_load(key)
        return super().pop(key, *default, **named)

    def _cancel_load(self, key: Any) -> None:
        """Drops what lies under a key without a value: a placeholder, or that there is none."""
        while not self._storage.saves:  # else the storage changes only through the cache
            entry, version = look_or_forget(self, key)
            held = any(one[0] != LOAD for one in entry[4])
            if not version or held or (entry[0] == PRESENT and self.usable(key, entry)):
                return
            with contextlib.suppress(VersionConflictError, KeyNotFoundError):
                drop(self, key, version)
                return

    def __delitem__(self, key: Any) -> None:
        self.delete(key)

    def invalidate(self, *keys: Any) -> None:
        """Forgets the keys: the next who asks loads them anew. A load that runs now keeps nothing,
        since it may have read what was there before."""
        for key in keys:
            self._forget(key, None)

    def clear(self) -> None:
        """Forgets every key that is there throughout the call."""
        self.invalidate(*self.stored_keys())

    def stored_keys(self) -> Iterator[Any]:
        """All keys under which something lies, also what has expired or is being loaded."""
        return RegionCore.__iter__(self)

    @contextlib.contextmanager
    def changing(self, *keys: Any) -> Iterator[None]:
        """Around a change of the storage by other means: forgets the keys when the block ends.

            with users.changing(7):
                database.commit()

        Meanwhile the others read the old value, or load for themselves: nobody keeps what may have
        been read before the change. It waits for nobody, and ends with its process too.
        """
        mine = holder(CHANGE)
        try:
            for key in keys:
                self._join(key, mine)
            yield
        finally:
            try:
                for key in keys:
                    self._forget(key, mine)
            except BaseException:  # an interrupt: the old values would be served for good
                for key in keys:
                    self._forget(key, mine)
                raise

    def _join(self, key: Any, mine: Holder) -> None:
        while True:
            entry, version = look(self, key)
            holders = (*(one for one in entry[4] if one[0] != LOAD), mine)
            with contextlib.suppress(VersionConflictError):
                super().put(key, (*entry[:4], holders), if_version=version)
                return

    def _forget(self, key: Any, mine: Holder | None) -> None:
        """Forgets the value; who else is changing the key goes on holding it."""
        while True:
            entry, version = look_or_forget(self, key)
            if version == 0 or self.unsaved(key):  # a put after this look has another version
                return
            others = tuple(one for one in entry[4] if one[0] != LOAD and one != mine)
            with contextlib.suppress(VersionConflictError, KeyNotFoundError):
                if others:
                    super().put(key, (*NOTHING[:4], others), if_version=version)
                else:
                    drop(self, key, version)
                self.news.tell("invalidate", key)
                return

    # ---- the rest -------------------------------------------------------------------------------

    def messages(self) -> Channel:
        """A reader that gets a `CacheMessage` for each change from now on, by whatever process.

        For what a program derives from the values; reads are right without them. A message follows
        its change, so a writer that is killed in between sends none; nor do expiry and eviction.
        """
        return self.news.reader()

    def broadcast(self, message: Any) -> None:
        """Sends anything to all readers of `messages`, in order with this process's changes."""
        self.news.send("broadcast", message)

    def flush(self, timeout: float | None = None) -> dict[Any, str]:
        """With `write="back"`: saves everything now; returns what is left unsaved, and why."""
        return {}

    def parked(self) -> dict[Any, str]:
        """With `write="back"`: keys that the storage refused again and again, and what it said."""
        return {}

    def save_due(self) -> None:
        """Has the storage learn what has waited long enough."""

    def end(self) -> None:
        """Called before the cluster is left."""
        self.maintenance.end()
        self.news.end()

    def cache_info(self) -> CacheInfo:
        """Hits and misses of this process, and how many keys take room, expired ones too."""
        limit = None if self.bound is None else self.bound.limit
        return CacheInfo(self.hits, self.misses, limit, self.stored_count())

    def transaction(self, *, timeout: float | None = None) -> NoReturn:
        """Not for caches: a value may vanish at any time. UsageError."""
        raise UsageError(
            f"cache {self.name!r} has no transactions, since it may forget values at any time; "
            "keep what must change together in a region"
        )

    def __repr__(self) -> str:
        return f"<Cache {self.name!r} of cluster {self.handle.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_cache, (self.handle.name, self.name, self._settings)


def reattach_cache(cluster: str, name: str, settings: dict[str, Any]) -> Any:
    """Where a pickled cache arrives."""
    return attached.keep(attached.reattach(cluster)).cache(name, **settings)
