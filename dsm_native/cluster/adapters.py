"""Opens the shared cache behind the Django, cachelib and dogpile.cache adapters."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from dsm_native.cluster.cluster import Cluster
from dsm_native.cluster.opening import open as open_cluster

if TYPE_CHECKING:
    from dsm_native.cache.cache import Cache


class CacheOfFramework:
    """A property that opens an adapter's cache, and opens it again if the cluster has stopped."""

    def __init__(self, open_cache: Callable[[Any], Cache]) -> None:
        self._open_cache = open_cache

    def __get__(self, adapter: Any, _owner: type) -> Cache:
        found: Cache | None = vars(adapter).get("_shared_cache")
        if found is None or found.handle.closed:
            found = vars(adapter)["_shared_cache"] = self._open_cache(adapter)
        return found


def open_cache_of(name: str, cache: str, options: Mapping[str, Any]) -> Cache:
    """Open a cluster and one of its caches. `options` mixes the keywords of both calls."""
    from dsm_native.cache.settings import CacheSettings

    known = {*CacheSettings._fields, "copies"} - {"replication_factor"}  # that is the cluster's
    settings = {key: value for key, value in options.items() if key in known}
    rest = {key: value for key, value in options.items() if key not in settings}
    cluster: Cluster = open_cluster(name, **rest)
    return cluster.cache(cache, **settings)
