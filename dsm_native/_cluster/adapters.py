"""Opens the shared caches behind the adapters for Django, cachelib, dogpile.cache and limits.

An adapter differs from `open` in what a deploy needs: its cluster lingers by default.

A process opens each configuration once. Django creates an adapter per thread or request, and an old
worker must not apply its settings again each time.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from dsm_native._base.lifetime import stale_segments
from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import OWN_REGIONS, SAVED_REGIONS, check_flag, check_name, redact
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.opening import check_as_visitor
from dsm_native._cluster.opening import open as open_cluster
from dsm_native._cluster.settings import ClusterSettings
from dsm_native._native.caches.cache import PRESENT
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import sizes
from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.contents import Entries, cache_names, set_retained
from dsm_native._store.cache.opening import check_write_strategy, record_setting
from dsm_native._store.cache.settings import NAME_BYTES_MAX, CacheSettings
from dsm_native._store.cache.storage import Storage
from dsm_native._store.cache.waiting import run_locked
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync.locks import Lock
from dsm_native.exceptions import UsageError, VersionConflictError

LINGER_S = 60.0
# Cache name -> whether an adapter that separates prefixes has created it, or has finished copying.
_PREPARED = SAVED_REGIONS + "adapters"

_timeouts: PerHandle[set[tuple[str, float]]] = PerHandle(lambda _: set(), inherited=True)
# The options are retained because the key holds the ids of some.
_opened: dict[tuple[Any, ...], tuple[Cache[Any, Any], Mapping[str, Any]]] = {}


class Origin(NamedTuple):
    """The cache that held an adapter's entries before the adapter got one of its own.

    Attributes:
        cache: The name of the adapter's own cache.
        sources: Caches to copy from, once. The first that exists is used.
        key_prefix: The start of the keys to copy.
        only_released: Whether to ignore a source that an adapter of this release has created.
    """

    cache: str
    sources: tuple[str, ...] = ()
    key_prefix: str = ""
    only_released: bool = False


class CacheOfFramework:
    """A property that opens an adapter's cache, and opens it again if the cluster has stopped."""

    def __init__(self, open_cache: Callable[[Any], Cache[Any, Any]]) -> None:
        self._open_cache = open_cache

    def __get__(self, adapter: Any, _owner: type) -> Cache[Any, Any]:
        if adapter is None:
            return self  # type: ignore[return-value]
        found: Cache[Any, Any] | None = vars(adapter).get("_shared_cache")
        if found is None or found._handle.closed:
            found = vars(adapter)["_shared_cache"] = self._open_cache(adapter)
        return found


def require_cluster(name: str | None, adapter: str, setting: str, former: str) -> str:
    """Return the cluster that an adapter was given, or raise UsageError if it was given none.

    Args:
        name: The value of the setting.
        adapter: The adapter's name, for the error.
        setting: An example of the setting, with "{}" in place of the name.
        former: The default name of earlier releases, under which a user may have data.
    """
    if name is None or name == "":
        raise UsageError(
            f"cannot use {adapter} without the name of a cluster: all programs of a user that "
            f"pass the same name share their data. Set {setting.replace('{}', 'myapp')} with a "
            f"name of your own, or {setting.replace('{}', former)} for the data under the former "
            f"default"
        )
    return name


def cluster_name(location: str) -> str:
    """Return a location if it is a valid cluster name, and otherwise derive one from it."""
    if stale_segments.NAME.fullmatch(location) or location.startswith("etcd://"):
        return location
    public = re.sub(r"//.*@|\?.*", "", location, flags=re.S)  # a URL may hold a password
    words = "_".join(re.findall(r"[A-Za-z0-9]+", public))[:32] or "cache"
    return f"{words}.{_digest(location)}"


def cache_name(adapter: str, prefix: str) -> str:
    """Return the name of the cache that holds an adapter's keys of one prefix."""
    name = f"{adapter}:{prefix}" if prefix else adapter
    if name.isprintable() and len(name.encode()) <= NAME_BYTES_MAX:
        return name
    return f"{adapter}#{_digest(prefix)}"


def seconds_left(cache: Cache[Any, Any], expires: float) -> float:
    """Convert an entry's expiration time to a positive ttl."""
    return max(expires - cache._now(), 1e-9)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:16]


def open_cache_of(
    name: str, cache: str, options: Mapping[str, Any], origins: Sequence[Origin] = ()
) -> Cache[Any, Any]:
    """Open a cluster and one of its caches, or return the cache that this process has opened.

    Args:
        name: The name of the cluster.
        cache: The name of the cache.
        options: Keywords of `open` and of `Cluster.cache`, and `evict`.
        origins: Caches to fill from their sources first.
    """
    plain = (str, int, float, type(None))
    values = ((key, one if isinstance(one, plain) else (id(one),)) for key, one in options.items())
    identity = (name, cache, frozenset(values))
    known = _opened.get(identity)
    if known is not None and not known[0]._handle.closed:
        return known[0]
    keywords = {*CacheSettings._fields} - {"replication_factor"}  # that is the cluster's
    settings = {key: value for key, value in options.items() if key in keywords}
    valid = CacheSettings(**settings).validated()
    storage = Storage(valid.store, valid._asdict())
    check = partial(check_write_strategy, name=cache, settings=valid, storage=storage)
    check(None)
    cluster_options = {key: options[key] for key in options if key not in keywords}
    evict = cluster_options.pop("evict", True)
    check_flag("evict", evict)
    cluster = _open_cluster(name, cluster_options, check)
    try:
        if "evict" in options:
            set_retained(cluster._handle, cache, not evict)
        if origins:
            lock = Lock(cluster._handle, OWN_REGIONS + "adapters", False)
            if any(one.cache not in cached_region(cluster._handle, _PREPARED) for one in origins):
                run_locked(lock, None, partial(_prepare, cluster, origins))
        opened = cluster.cache(cache, **settings)
        _linger_by_default(opened._handle, options)
    except BaseException:
        cluster.close()
        raise
    _opened[identity] = opened, dict(options)
    return opened


def open_cluster_of(name: str, options: Mapping[str, Any]) -> Cluster:
    """Open the cluster of an adapter that needs no cache. `options` are keywords of `open`."""
    cluster = _open_cluster(name, dict(options), lambda _handle: None)
    _linger_by_default(cluster._handle, options)
    return cluster


def _linger_by_default(handle: Handle, options: Mapping[str, Any]) -> None:
    if "linger" not in options and sizes(handle)["linger"] == 0:
        ClusterSettings(linger=LINGER_S).apply(handle, quiet=True)


def record_timeout(cache: Cache[Any, Any], setting: str, seconds: float) -> None:
    """Log an adapter's default timeout if it has changed. A process records each value once."""
    handle, setting = cache._handle, f"{setting} of cache {cache.name!r}"
    recorded = _timeouts.get(handle)
    if (setting, seconds) not in recorded:
        recorded.add((setting, seconds))
        shown = "unlimited" if seconds == math.inf else f"{seconds:.12g} s"
        record_setting(handle, f"\0timeout:{_digest(setting)}", setting, shown)


def _open_cluster(name: str, options: dict[str, Any], check: Callable[[Handle], object]) -> Cluster:
    """Open the cluster. `check` can refuse it without keeping it alive."""
    if isinstance(name, str) and "://" in name:
        raise UsageError(
            f"cannot open a cache at {redact(name)!r}: caches are local to one host; give the name "
            f"of a cluster instead of a URL"
        )
    name = check_name(name)
    check_as_visitor(name, check)
    cluster: Cluster = open_cluster(name, **options)
    return cluster


def _prepare(cluster: Cluster, origins: Sequence[Origin]) -> None:
    """Copy the entries of each new cache. After a kill, the next process copies the rest."""
    prepared, existing = cached_region(cluster._handle, _PREPARED), cache_names(cluster._handle)
    for origin in origins:
        if origin.cache in prepared:
            continue
        source = next((name for name in origin.sources if name in existing), None)
        if source is not None and not (origin.only_released and prepared.get(source)):
            _copy(cluster._handle, source, cluster.cache(origin.cache), origin.key_prefix)
        prepared[origin.cache] = bool(origin.sources) or origin.cache not in existing


def _copy(handle: Handle, source: str, target: Cache[Any, Any], key_prefix: str) -> None:
    entries = Entries(handle, source)
    for key in entries:
        if key_prefix and not (isinstance(key, str) and key.startswith(key_prefix)):
            continue
        entry = entries._entry(key)
        if entry.state != PRESENT:
            continue
        try:
            value = entry.value
        except Exception:  # its class is gone, so no release of the application can read it
            continue
        with contextlib.suppress(VersionConflictError):
            target.put(key, value, ttl=seconds_left(target, entry.expires), if_version=0)
