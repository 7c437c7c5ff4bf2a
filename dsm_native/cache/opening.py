"""Which kind of cache one gets, and with which settings: chosen here and nowhere else."""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable
from typing import Any

from dsm_native._base.validation import (
    check_count,
    check_flag,
    check_region_name,
    check_seconds,
)
from dsm_native._native.handle import Handle
from dsm_native.cache.cache import Cache
from dsm_native.cache.contents import BACKED, BOOKS, EXPIRING, MARKS, PREFIX, clock_shift
from dsm_native.cache.eviction import COUNTED, LIMIT
from dsm_native.cache.keeping import Bound
from dsm_native.cache.maintenance import PAUSE_S, Maintenance
from dsm_native.cache.news import News
from dsm_native.cache.storage import Storage
from dsm_native.cache.write_back import WriteBackCache
from dsm_native.cache.write_through import WriteThroughCache
from dsm_native.exceptions import UsageError, VersionConflictError
from dsm_native.regions.hidden import hidden_region, kept_region
from dsm_native.sync.locks import Lock, agree

NAME_BYTES_MAX = 56
LOAD_TIMEOUT_S = 30.0
MAINTENANCE = "maintenance:"  # among what the attachment keeps
KINDS = {None: Cache, "through": WriteThroughCache, "back": WriteBackCache}


def open_cache(
    handle: Handle,
    name: str,
    *,
    max_bytes: int | str | None = None,
    maxsize: int | None = None,
    ttl: float | None = None,
    fresh: float | None = None,
    store: Any = None,
    load: Callable[[Any], Any] | None = None,
    save: Callable[[Any, Any], Any] | None = None,
    delete: Callable[[Any], Any] | None = None,
    load_many: Callable[[list[Any]], Any] | None = None,
    save_many: Callable[[dict[Any, Any]], Any] | None = None,
    delete_many: Callable[[list[Any]], Any] | None = None,
    write: str | None = None,
    flush_delay: float = 1.0,
    load_timeout: float = LOAD_TIMEOUT_S,
    live: bool = False,
    copies: str = "invalidate",
) -> Cache:
    """Opens or makes the cache of that name. See `Cluster.cache`."""
    given = {key: value for key, value in locals().items() if key not in ("handle", "name")}
    _check_name(name)
    storage = Storage(store, given)
    if write is None and storage.saves:
        write = "through"
    if write not in KINDS or (write is not None and not storage.saves):
        raise UsageError(
            f"write must be 'through' or 'back', with a store= or save= to write to, not {write!r}"
        )
    known = handle.region_numbers()
    if write != "back" and MARKS + name in known:
        raise UsageError(f"cache {name!r} exists with write='back', not {write!r}")
    index, has, pickles = handle.open_region(PREFIX + name, handle.replicas, True, False)
    cache = KINDS[write](handle, name, index, has, pickles)
    cache.ttl = math.inf if ttl in (None, math.inf) else check_seconds("ttl", ttl)
    cache.fresh = math.inf if fresh is None else check_seconds("fresh", fresh)
    cache.load_timeout = check_seconds("load_timeout", load_timeout)
    bounded = max_bytes is not None or maxsize is not None or BOOKS + name in known
    cache.bound = _bound(cache, max_bytes, maxsize) if bounded else None
    cache.misses, cache.shift = 0, clock_shift(handle)
    cache.live = check_flag("live", live)
    if copies not in ("invalidate", "update") or (copies == "update" and not live):
        raise UsageError(
            f"copies must be 'invalidate' or, with live=True, 'update', not {copies!r}"
        )
    cache.news = News(cache, copies == "update")
    cache._storage = storage
    cache._settings = given
    delay = check_seconds("flush_delay", flush_delay)
    pause = min(PAUSE_S, delay / 4) if write == "back" else PAUSE_S
    new = Maintenance(Lock(handle, MARKS + name, False))
    cache.maintenance = handle.kept.setdefault(MAINTENANCE + name, new)
    if isinstance(cache, WriteBackCache):
        cache.marks = hidden_region(handle, MARKS + name)
        cache.flush_delay = delay
        if handle.owner and not handle.detached:
            cache.ensure_standby()
    if storage.loads or storage.saves:
        backed = kept_region(handle, BACKED)
        if name not in backed:
            backed[name] = True
    cache.maintenance.serve(cache, pause)
    return cache


def _bound(cache: Cache, max_bytes: int | str | None, maxsize: int | None) -> Bound | None:
    """The one that is given, else the one that the cache has."""
    if max_bytes is not None and maxsize is not None:
        raise UsageError("a cache has one bound: max_bytes or maxsize")
    counted = maxsize is not None
    limit = check_count("maxsize", maxsize, 0, 1 << 62) if counted else None
    limit = limit if max_bytes is None else _bytes_of(max_bytes)
    books = hidden_region(cache.handle, BOOKS + cache.name)
    if limit is not None:
        if books.get(COUNTED, counted) != counted:
            has = "max_bytes" if counted else "maxsize"
            raise UsageError(f"cache {cache.name!r} exists with {has}=; take that, or another name")
        books[COUNTED], books[LIMIT] = counted, limit
    elif LIMIT not in books:  # who made them was killed, or is not done
        return None
    cache.reads = {}
    return Bound(books, Lock(cache.handle, BOOKS + cache.name, False), cache.reads)


def expiring_settings(
    handle: Handle, name: str, ttl: float | None, max_bytes: int | str | None
) -> dict[str, Any]:
    """Those of such a region: who comes first says which. UsageError if the given ones differ."""
    if name in handle.region_numbers():
        raise UsageError(f"region {name!r} exists without ttl and max_bytes")
    asked = {
        "ttl": None if ttl in (None, math.inf) else check_seconds("ttl", ttl),
        "max_bytes": None if max_bytes is None else _bytes_of(max_bytes),
    }
    _check_name(name)
    made = kept_region(handle, EXPIRING)
    with contextlib.suppress(VersionConflictError):
        made.put(name, asked, if_version=0)
    has: dict[str, Any] = made[name]
    agree("region", name, **{label: (asked[label], has[label]) for label in asked})
    return has


def _check_name(name: str) -> None:
    check_region_name(name, "a cache")
    if len(name.encode()) > NAME_BYTES_MAX:
        raise UsageError(f"a cache's name has at most {NAME_BYTES_MAX} bytes, not {name!r}")


def _bytes_of(size: int | str) -> int:
    """A number of bytes, or a text like "256M"."""
    found = re.fullmatch(r"(\d+) ?(?:([KMG])i?)?B?", str(size))
    if type(size) not in (int, str) or not found or int(found[1]) == 0:
        raise UsageError(f"max_bytes must be a number of bytes or a text like '64M', not {size!r}")
    return int(found[1]) << {None: 0, "K": 10, "M": 20, "G": 30}[found[2]]
