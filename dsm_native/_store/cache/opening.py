"""Opening a cache: creates its regions, and chooses its class from the write strategy."""

from __future__ import annotations

import contextlib
from typing import Any

from dsm_native._base.lifetime.refused_starts import refuse_setting
from dsm_native._base.validation import EXPIRING, check_count
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import watching
from dsm_native._native.parsing import Duration, Size
from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.contents import BACKED, BOUNDS, ENTRIES, FAILURES, lookup
from dsm_native._store.cache.settings import (
    CacheSettings,
    SizeLimit,
    check_cache_name,
    optional_seconds,
    parse_bytes,
)
from dsm_native._store.cache.storage import Storage
from dsm_native._store.health.detection import unpacked
from dsm_native._store.health.log import log_setting
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync.locks import agree
from dsm_native.exceptions import LimitError, StoreFullError, UsageError, VersionConflictError

_TTL = "\0ttl:"  # followed by the name of a cache, as a key of BOUNDS


def check_write_strategy(
    handle: Handle | None, name: str, settings: CacheSettings, storage: Storage
) -> str | None:
    """Return the write strategy, or raise UsageError. This changes nothing in the cluster."""
    write = "through" if settings.write is None and storage.saves else settings.write
    if write not in (None, "through", "back") or (write is not None and not storage.saves):
        raise UsageError(
            f"write must be 'through' or 'back', with a store= or save= to write to, not {write!r}"
        )
    if write != "back" and handle is not None and FAILURES + name in handle.region_numbers():
        raise refuse_setting(
            handle,
            f"cache {name!r} exists with write='back', not {write!r}",
            "pass the same backing store and write='back' in every process",
        )
    return write


def open_cache(handle: Handle, name: str, settings: CacheSettings) -> Cache[Any, Any]:
    """Open or create the cache of that name. See `Cluster.cache`."""
    name = check_cache_name(name)
    settings = settings.validated()
    storage = Storage(settings.store, settings._asdict(), name)
    write = check_write_strategy(handle, name, settings, storage)
    _create_regions(handle, name, settings.replication_factor, write == "back")
    if (storage.loads or storage.saves) and not lookup(handle, BACKED, name):
        cached_region(handle, BACKED)[name] = True
    cache = _class_for(write)(handle, name, settings, storage)
    if limit := settings.size_limit:
        if (old := lookup(handle, BOUNDS, name)) != limit:
            cached_region(handle, BOUNDS)[name] = tuple(limit)
            if old is not None:
                shown = map(_describe, (SizeLimit(*old), limit))
                log_setting(handle.name, f"the bound of cache {name!r}", *shown)
        cache._set_bound(limit.counts_entries, min(limit.limit, 1 << 62))
        cache._trim()
    if settings.ttl is not None and lookup(handle, EXPIRING, name) is None:
        record_setting(handle, _TTL + name, f"the ttl of cache {name!r}", settings.ttl)
    return cache


def record_setting(handle: Handle, key: str, setting: str, value: float | str) -> None:
    """Log a setting of this process if the last process to record it had another value."""
    if (old := lookup(handle, BOUNDS, key)) != value:
        with contextlib.suppress(StoreFullError, LimitError):  # only a log record depends on it
            cached_region(handle, BOUNDS)[key] = value
        if old is not None:
            log_setting(handle.name, setting, old, value)


def _class_for(write: str | None) -> type[Cache[Any, Any]]:
    if write == "back":
        from dsm_native._store.cache.write_back import WriteBackCache

        return WriteBackCache
    if write == "through":
        from dsm_native._store.cache.write_through import WriteThroughCache

        return WriteThroughCache
    return Cache


def _describe(limit: SizeLimit) -> str:
    return f"{limit.limit} {'entries' if limit.counts_entries else 'bytes'}"


def _create_regions(handle: Handle, name: str, replicas: int | None, writes_back: bool) -> None:
    """A cache that can lose an entry without losing data has one replica by default.

    That needs segments that outlive their nodes, and a rebuild discards the dead node's segment.
    """
    if replicas is not None:
        check_count("replication_factor", replicas, 1, handle.replicas)
    rebuilds = unpacked(watching(handle))[1] == "rebuild"
    durable = writes_back or rebuilds or lookup(handle, EXPIRING, name) is not None
    wanted = replicas or (handle.replicas if durable else 1)
    _index, existing, _pickles = handle.open_region(ENTRIES + name, wanted, True, False)
    agree("cache", name, handle, replication_factor=(replicas, existing))
    if writes_back:
        cached_region(handle, FAILURES + name)


def expiring_settings(
    handle: Handle, name: str, ttl: Duration | None, max_bytes: Size | None
) -> dict[str, Any]:
    """Return the settings of a region with `ttl` or `max_bytes`.

    Its creator chooses whether it has a bound. The newest `ttl` and size of the bound win.

    Raises:
        UsageError: If the given settings contradict the existing region.
    """
    if name in handle.region_numbers():
        problem = f"region {name!r} exists without ttl and max_bytes"
        raise refuse_setting(handle, problem, "use another name")
    requested = {
        "ttl": optional_seconds("ttl", ttl),
        "max_bytes": None if max_bytes is None else parse_bytes(max_bytes),
    }
    name = check_cache_name(name)
    regions = cached_region(handle, EXPIRING)
    with contextlib.suppress(VersionConflictError):
        regions.put(name, requested, if_version=0)
    existing: dict[str, Any] = regions[name]
    if existing["max_bytes"] is None:
        agree("region", name, handle, max_bytes=(requested["max_bytes"], None))
    newest = existing | {label: value for label, value in requested.items() if value is not None}
    if newest != existing:
        regions[name] = newest
    if newest["ttl"] != existing["ttl"]:
        log_setting(handle.name, f"the ttl of region {name!r}", existing["ttl"], newest["ttl"])
    return newest
