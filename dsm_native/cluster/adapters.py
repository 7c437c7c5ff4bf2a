"""Opens the shared caches behind the adapters for Django, cachelib, dogpile.cache and limits.

An adapter differs from `open` in what a deploy needs. Its cluster lingers by default, and a cluster
of another segment layout is left to the workers that use it.

A process opens each configuration once. Django creates an adapter per thread or request, and an old
worker must not apply its settings again each time.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import logging
import math
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from dsm_native._base import stale_segments
from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import OWN_REGIONS, SAVED_REGIONS, check_flag, check_name, redact
from dsm_native._native import steady_time as time
from dsm_native._native.caches.cache import PRESENT
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import LAYOUT_VERSION, sizes
from dsm_native.cache.cache import Cache
from dsm_native.cache.contents import Entries, cache_names, set_retained
from dsm_native.cache.opening import check_write_strategy, record_setting
from dsm_native.cache.settings import NAME_BYTES_MAX, CacheSettings
from dsm_native.cache.storage import Storage
from dsm_native.cache.waiting import run_locked
from dsm_native.cluster.cluster import Cluster
from dsm_native.cluster.opening import RETRY_S, check_as_visitor
from dsm_native.cluster.opening import open as open_cluster
from dsm_native.cluster.settings import ClusterSettings
from dsm_native.exceptions import LayoutError, UsageError, VersionConflictError
from dsm_native.regions.hidden import cached_region
from dsm_native.sync.locks import Lock

LINGER_S = 60.0
# Cache name -> whether an adapter that separates prefixes has created it, or has finished copying.
_PREPARED = SAVED_REGIONS + "adapters"
_CLUSTER_NAME_MAX = 63
_CHOICE_TIMEOUT_S = 10.0  # a stopped process may hold the lock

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


def fallback_name(name: str) -> str:
    """Return the cluster that adapters use if `name` has another segment layout."""
    suffix = f".layout{LAYOUT_VERSION}"
    if len(name + suffix) > _CLUSTER_NAME_MAX:
        name = f"{name[:32]}.{_digest(name)}"
    return name + suffix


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
    """Open the cluster or its fallback. `check` can refuse it without keeping it alive."""

    def open_checked(chosen: str) -> Cluster:
        check_as_visitor(chosen, check)
        cluster: Cluster = open_cluster(chosen, **options)
        return cluster

    if isinstance(name, str) and "://" in name:
        raise UsageError(
            f"cannot open a cache at {redact(name)!r}: caches are local to one host; give the name "
            f"of a cluster instead of a URL"
        )
    name = check_name(name)
    fallback = fallback_name(name)
    with _choosing(name):
        # Later workers must join the fallback too, even if the old cluster has ended meanwhile.
        if not os.path.exists(f"{stale_segments.FOLDER}/{stale_segments.control_of(fallback)}"):
            try:
                return open_checked(name)
            except LayoutError:
                logging.getLogger("dsm_native").warning(
                    "cluster %r has the segment layout of another dsm_native release, so this "
                    "release starts the empty cluster %r instead. Old workers keep using %r; if it "
                    "outlives them, remove it with `dsm stop %s`",
                    name,
                    fallback,
                    name,
                    name,
                )
        return open_checked(fallback)


@contextlib.contextmanager
def _choosing(name: str) -> Iterator[None]:
    """Let one process at a time choose between a cluster and its fallback.

    Otherwise the old cluster could end between two workers' attempts, and each would create its
    own. The lock is a file that its holder unlinks. The next holder removes one left by a kill.
    """
    path = f"{stale_segments.FOLDER}/lock.{stale_segments.control_of(name)}"
    deadline = time.monotonic() + _CHOICE_TIMEOUT_S
    with contextlib.ExitStack() as held:
        with contextlib.suppress(OSError):  # opening the cluster reports a full /dev/shm better
            while not _try_lock(path, held) and time.monotonic() < deadline:
                held.close()
                time.sleep(RETRY_S)
        yield


def _try_lock(path: str, held: contextlib.ExitStack) -> bool:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    held.callback(os.close, descriptor)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    if os.fstat(descriptor).st_nlink == 0:  # its previous holder has released it
        return False
    held.callback(Path(path).unlink, missing_ok=True)
    return True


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
