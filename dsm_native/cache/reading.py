"""The half of a cache that reads: what is at hand, what lies in the region, what must be loaded.

`get` is native (`_native/near.pyx`) and finds what can be handed out as it is; all else comes here.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any

from dsm_native._base.validation import check_level, check_seconds
from dsm_native._native.near import NearReader, Skimmer
from dsm_native._native.region import RegionCore
from dsm_native.cache.entry import ABSENT, NOTHING, PRESENT, UNKNOWN, Entry, look, value_of
from dsm_native.cache.keeping import Bound
from dsm_native.cache.loading import Request, obtain, obtain_async, obtain_many
from dsm_native.cache.maintenance import Maintenance
from dsm_native.cache.news import News
from dsm_native.cache.storage import NO_VALUE, Storage, from_function, from_function_async
from dsm_native.exceptions import KeyNotFoundError, VersionConflictError
from dsm_native.regions.region import BATCH, Region
from dsm_native.regions.transaction import Transaction

_PLAIN = (str, bytes, int, float, bool, type(None))


class CacheReader(NearReader, Region):
    """Reads of a cache. See `Cache`."""

    ttl: float
    fresh: float
    load_timeout: float
    shift: float  # see `now`
    misses: int
    bound: Bound | None
    marks: RegionCore | None = None  # of keys that the storage does not have yet
    maintenance: Maintenance
    news: News
    _storage: Storage
    _settings: dict[str, Any]

    def unwrap(self, key: Any, entry: Any) -> Any:
        """The value of an entry that may just be read, else NO_VALUE. What nobody can change, or
        what `live` hands out, is kept at hand."""
        version = 0
        if self.live:
            entry, version = look(self, key)
        if entry is None or not self._may_be_read(entry):
            return NO_VALUE
        if not version and type(entry[1]) in _PLAIN:
            entry, version = look(self, key)  # now with its version
            if not self._may_be_read(entry):
                return NO_VALUE
        if version:
            self.keep_near(key, entry[1], version, entry[2] + self.shift)
            if self.news.updates:
                self.news.listen()
        return entry[1]

    def _may_be_read(self, entry: Any) -> bool:
        return entry[0] == PRESENT and not entry[4] and self.now() < entry[2]

    def now(self) -> float:
        """The time of entries: the monotonic clock, going on from where a checkpoint left it."""
        return time.monotonic() - self.shift

    def begin(self) -> None:
        """Called by this process's first read or put, and by that of a forked child."""
        self.idle = False
        if self.marks is not None:
            self._storage.prepare()
        if self.bound is not None or self.marks is not None:
            self.maintenance.start()

    def hit(self, key: Any) -> None:
        """Counts a read that found something."""
        self.hits += 1
        if self.reads is not None:
            self.reads[key] = self.reads.get(key, 0) + 1

    def obtain(self, key: Any) -> Any:
        """What was not at hand: the value, loaded if need be, or NO_VALUE."""
        if self._storage.loads:
            return obtain(Request(self, key), partial(self._storage.load, key))
        entry, _version = look(self, key)
        if self.usable(key, entry):
            self.hit(key)
            return value_of(entry)
        self.misses += 1
        return NO_VALUE

    def usable(self, key: Any, entry: Any) -> bool:
        """Whether the entry says what the key has."""
        return entry[0] != UNKNOWN and (self.now() < entry[3] or self.unsaved(key))

    def unsaved(self, key: Any) -> bool:
        """Whether the storage does not have it yet."""
        return False

    def held(self, tx: Transaction, key: Any) -> bool:
        """Whether somebody is writing it to the storage: then it is not evicted."""
        return False

    def __getitem__(self, key: Any) -> Any:
        value = self.get(key, NO_VALUE)
        if value is NO_VALUE:
            raise KeyNotFoundError(key)
        return value

    async def get_async(self, key: Any, default: Any = None) -> Any:
        """As `get`, in an event loop, whose other tasks go on while the value is loaded."""
        if not self._storage.loads:
            return self.get(key, default)
        value = self.at_hand(key)
        if value is NO_VALUE:
            value = await obtain_async(Request(self, key), partial(self._storage.load_async, key))
        return default if value is NO_VALUE else value

    def get_or_load(self, key: Any, load: Callable[[Any], Any], *, ttl: float | None = None) -> Any:
        """The value; if it is not there, load(key) is, which one process calls for all.

        ttl: of what is loaded; default: the cache's.
        KeyError(key) from `load` says that there is none: KeyNotFoundError, also for those who ask
        later. Any other error is raised here, and the next who asks loads.
        """
        value = self.at_hand(key)
        if value is NO_VALUE:
            value = obtain(Request(self, key, ttl), partial(from_function, load, key))
            if value is NO_VALUE:
                raise KeyNotFoundError(key)
        return value

    async def get_or_load_async(
        self, key: Any, load: Callable[[Any], Awaitable[Any]], *, ttl: float | None = None
    ) -> Any:
        """As `get_or_load`, in an event loop: `load` is a coroutine function, and others go on."""
        value = self.at_hand(key)
        if value is NO_VALUE:
            call = partial(from_function_async, load, key)
            value = await obtain_async(Request(self, key, ttl), call)
            if value is NO_VALUE:
                raise KeyNotFoundError(key)
        return value

    def known(self, key: Any) -> tuple[Entry, int]:
        """What the key has, in the storage if not here, and the version by which to change that."""
        entry, version = look(self, key)
        if self._storage.loads and not self.usable(key, entry):
            self.obtain(key)
            entry, version = look(self, key)
            while not version:  # it is too large to be kept, and needs a version all the same
                with contextlib.suppress(VersionConflictError):
                    RegionCore.put(self, key, NOTHING, if_version=0)
                entry, version = look(self, key)
            if not self.usable(key, entry):
                value = self._storage.load(key)  # after the version, so it is no older
                state = ABSENT if value is NO_VALUE else PRESENT
                return (state, value, *self.times(None), ()), version
            return entry, version
        return (entry if self._storage.loads or self.usable(key, entry) else NOTHING), version

    def get_versioned(self, key: Any, *, consistency: str | None = None) -> tuple[Any, int]:
        """(value, version) at one instant; KeyNotFoundError. Loads as `get` does."""
        check_level(consistency)
        entry, version = self.known(key)
        if entry[0] != PRESENT:
            raise KeyNotFoundError(key)
        return entry[1], version

    def view(self, key: Any, *, consistency: str | None = None) -> Any:
        """As `Region.view`. Who has to load the value gets a private copy."""
        found = NOTHING
        with contextlib.suppress(KeyNotFoundError):
            found = RegionCore.view(self, key, consistency=consistency)
        if type(found) is not tuple or self._may_be_read(found):
            self.hit(key)
            value = value_of(found)
        else:
            value = self[key]
        return memoryview(value) if type(value) is bytes else value

    def get_many(
        self, keys: Iterable[Any], default: Any = None, *, consistency: str | None = None
    ) -> list[Any]:
        """Values of the keys, in the order asked; each as `get` returns it. A storage with
        `load_many` is asked once for all that are missing, and that no other process loads."""
        check_level(consistency)
        if not self._storage.loads_many:
            return [self.get(key, default) for key in keys]
        keys = list(keys)
        found = {key: value for key in keys if (value := self.at_hand(key)) is not NO_VALUE}
        wanted = dict.fromkeys(key for key in keys if key not in found)
        found |= obtain_many(self, wanted, self._storage.load_many)
        values = (found[key] if key in found else self.obtain(key) for key in keys)
        return [default if value is NO_VALUE else value for value in values]

    def __contains__(self, key: object) -> bool:
        entry = look(self, key)[0] if RegionCore.__contains__(self, key) else NOTHING
        return entry[0] == PRESENT and self.usable(key, entry)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __bool__(self) -> bool:
        return any(True for _ in self)

    def stored_count(self) -> int:
        """Keys under which something lies, also what has expired or is absent; reads no value."""
        return RegionCore.__len__(self)

    def __iter__(self) -> Iterator[Any]:
        entries = Skimmer(self.handle, self.name, self.index, self.replication_factor, True)
        keys = iter(entries)
        while some := list(islice(keys, BATCH)):
            for key, value in zip(some, entries.get_many(some, NO_VALUE), strict=True):
                if type(value) is tuple:
                    if value[0] == PRESENT and self.usable(key, value):
                        yield key
                elif value is not NO_VALUE:
                    yield key

    def times(self, ttl: float | None, fresh: float | None = None) -> tuple[float, float]:
        """(fresh until, expires) of what is stored now; None: as the cache has it."""
        if self.idle:
            self.begin()
        ttl = self.ttl if ttl is None else ttl if ttl == math.inf else check_seconds("ttl", ttl)
        fresh = self.fresh if fresh is None else check_seconds("fresh", fresh)
        if ttl == fresh == math.inf:
            return ttl, ttl
        self.maintenance.start()
        now = self.now()
        return now + min(fresh, ttl), now + ttl
