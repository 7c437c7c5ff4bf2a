"""A dogpile.cache backend: `make_region().configure("dsm_native", arguments={...})`.

The arguments are `cluster`, the required name of the cluster, and keywords of `dsm_native.open` and
`Cluster.cache`. One caller computes a missing value for all processes. If its process is killed,
another caller takes over.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, Mapping
from typing import Any

from dogpile.cache.api import NO_VALUE, BytesBackend, CacheMutex

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._cluster.adapters import CacheOfFramework, open_cache_of, require_cluster
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store.cache.batches import (
    await_batch,
    delete_batch,
    put_batch,
    read_batch,
    read_key,
)
from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.waiting import await_change
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._store.regions.holders import watch_holder
from dsm_native.exceptions import ClosedError, DSMError, NotOwnerError, VersionConflictError

_MUTEXES = OWN_REGIONS + "dogpile"  # key -> (pid, start ticks, serial) of its holder
_serial = itertools.count()


class Mutex(CacheMutex):
    """The creation lock of a key, for all processes. It is released when its holder is killed.

    As with `threading.Lock`, any thread may release it. dogpile's `async_creation_runner` needs
    that. A waiting greenlet lets the others run.
    """

    def __init__(self, backend: Backend, key: str) -> None:
        self._backend, self._key = backend, key
        self._held: tuple[RegionCore, int] | None = None  # and the version of the holder's entry

    def _mutexes(self) -> RegionCore:
        return cached_region(self._backend._cache._handle, _MUTEXES)

    def acquire(self, wait: bool = True) -> bool:
        """Take the lock. Without `wait`, return False if it is held."""
        mine = (*process_self(), next(_serial))
        while True:
            mutexes = self._mutexes()
            holder, version = versioned(mutexes, self._key)
            if holder is not None and process_alive(*holder[:2]):
                if not wait:
                    return False
                with contextlib.suppress(ClosedError):  # the next attempt opens the cluster again
                    watch_holder(mutexes._handle, holder[0])
                    await_change(mutexes, self._key, version)
                continue
            try:
                self._held = mutexes, mutexes.put(self._key, mine, if_version=version)
                return True
            except VersionConflictError:
                continue
            except BaseException:  # an interrupt may have come after the put
                with contextlib.suppress(DSMError):
                    holder, version = versioned(mutexes, self._key)
                    if holder == mine:
                        mutexes.delete(self._key, if_version=version)
                raise

    def release(self) -> None:
        """Release the lock. Raises NotOwnerError if it was not acquired through this object."""
        held, self._held = self._held, None
        if held is None:
            raise NotOwnerError(f"cannot release the lock of {self._key!r}: it was not acquired")
        with contextlib.suppress(ClosedError):  # the lock has ended with its cluster
            held[0].delete(self._key, if_version=held[1])

    def locked(self) -> bool:
        """Return whether a living process holds the lock."""
        holder = self._mutexes().get(self._key)
        return holder is not None and process_alive(*holder[:2])


class Backend(BytesBackend):
    """The backend. It stores the bytes that dogpile's serializer produces."""

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self._options = dict(arguments)
        name, setting = self._options.pop("cluster", None), 'arguments={"cluster": "{}"}'
        self._cluster = require_cluster(name, __name__, setting, "dogpile")

    @CacheOfFramework
    def _cache(self) -> Cache[str, Any]:
        return open_cache_of(self._cluster, "dogpile", self._options)

    def get_mutex(self, key: str) -> Any:
        return Mutex(self, key)

    def get_serialized(self, key: str) -> Any:
        return read_key(self._cache, key, NO_VALUE)

    def get_serialized_multi(self, keys: Iterable[str]) -> Any:
        keys = list(keys)
        found = read_batch(self._cache, keys)
        return [found.get(key, NO_VALUE) for key in keys]

    def set_serialized(self, key: str, value: bytes) -> None:
        await_batch(self._cache, key)
        self._cache.put(key, value)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        put_batch(self._cache, mapping)

    def delete(self, key: str) -> None:
        await_batch(self._cache, key)
        self._cache.invalidate(key)

    def delete_multi(self, keys: Iterable[str]) -> None:
        delete_batch(self._cache, keys)
