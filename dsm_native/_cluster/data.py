"""The methods of `Cluster` that open regions, caches and arrays, and start transactions.

Item access on a cluster is item access on its region `default`.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, TypeVar, cast

from dsm_native._base.validation import OWN_REGIONS, check_level, check_region_name
from dsm_native._cluster.state import ClusterState
from dsm_native._native.parsing import Count, Duration, Size
from dsm_native._native.regions.reader import RegionReader
from dsm_native._store.regions.hidden import expiring_regions
from dsm_native._store.regions.kinds import open_region
from dsm_native._store.regions.region import DirectRegion, Region
from dsm_native._store.regions.transaction import RETRIES, Result, Transaction
from dsm_native._tasks.nodes.lifetimes import request_nodes
from dsm_native.exceptions import (
    CorruptError,
    KeyNotFoundError,
    NoReplicasAvailableError,
    UsageError,
)

if TYPE_CHECKING:
    from types import EllipsisType

    from dsm_native._store.arrays.array import Array
    from dsm_native._store.cache.cache import Cache
    from dsm_native._store.health.links import Links
    from dsm_native._store.regions.clock import Clock
    from dsm_native._store.regions.sessions import Session


Method = TypeVar("Method", bound=Callable[..., Any])


def _reuses_open_cache(open_cache: Method) -> Method:
    """Make `Data.cache` without any keyword return the cache that is already open."""

    @functools.wraps(open_cache)
    def cache(self: Data, name: str, **settings: Any) -> Any:
        _handle = self._handle  # joins the next cluster of the name, if this one has ended
        known = None if settings else self._caches.get(name)
        return open_cache(self, name, **settings) if known is None else known

    return cache  # type: ignore[return-value]


class Data(ClusterState):
    """The methods of `Cluster` that open regions, caches and arrays."""

    @property
    def name(self) -> str:
        """The name by which other processes attach."""
        return self._handle.name

    def region(
        self,
        name: str,
        *,
        consistency: str | None = None,
        replication_factor: Count | None = None,
        allow_pickle: bool | None = None,
        conflict: str | Callable[..., Any] | None = None,
        protocol: str | None = None,
        learners: Count | None = None,
        anti_entropy_interval: Duration | EllipsisType | None = ...,
        ttl: Duration | None = None,
        max_bytes: Size | None = None,
    ) -> Region:
        """Open or create a region: a shared mapping from keys to values.

        An omitted setting is taken from the existing region.

        Args:
            name: The region's name, 1 to 64 bytes.
            consistency: "strong" (the default), "sequential", "causal" or "eventual". At the last
                three levels, several nodes each have a replica, and a process reads and writes one
                of them. See `ReplicatedRegion`.
            replication_factor: The number of replicas. A strong region has at most the cluster's,
                which is the default. At the other levels it is 1 to 5, and defaults to 3 or the
                number of nodes if that is lower.
            allow_pickle: Whether values other than `None`, `bool`, `int`, `float`, `str`, `bytes`
                and arrays are accepted. Defaults to True.
            conflict: How an eventual region resolves concurrent writes: "last_write_wins" (the
                default), "first_write_wins", or a function, which may be given as
                "module:function". Readers call it with a list of (value, stamp), and it returns the
                value.
            protocol: "raft", "paxos", "two_phase_commit" or "module:Class". See `ConsensusRegion`.
            learners: With "raft", the number of replicas that follow the log without voting.
            anti_entropy_interval: Seconds between background rounds of anti-entropy at the weaker
                levels, or with a `protocol`. Defaults to 10. None disables the rounds.
            ttl: Seconds after which objects expire. The region is then the `cache` of the same
                name, and accepts no other setting except `max_bytes`. A new value applies to the
                writes of this process and of those that open the region later. One process cannot
                pass two values.
            max_bytes: The size above which objects are evicted. Like `ttl`, it makes the region a
                cache.

        Returns:
            The region. Annotate it as `Region[key type, value type]` for type checkers.

        Raises:
            UsageError: If a setting is invalid, or differs from that of the existing region and is
                neither `ttl` nor the size of a bound.
        """
        if consistency is not None:
            consistency = check_level(consistency)
        interval = float("inf") if anti_entropy_interval is None else anti_entropy_interval
        settings: tuple[Any, ...] = (
            consistency,
            replication_factor,
            allow_pickle,
            conflict,
            protocol,
            learners,
            None if interval is ... else interval,
        )
        handle = self._handle  # reattaches if an opened cluster was recreated
        region = self._regions.get(name) if type(name) is str else None
        if region is None:  # internal regions are opened elsewhere and are already known
            name = check_region_name(name)
            region = self._regions.get(name)
        expires = ttl is not None or max_bytes is not None
        if region is None or any(given is not None for given in settings):
            expires = expires or name in expiring_regions(handle)
        if expires:
            if consistency not in (None, "strong") or any(one is not None for one in settings[1:]):
                raise UsageError(
                    f"cannot open region {name!r}: ttl and max_bytes cannot be combined with "
                    "other settings; omit the others"
                )
            region = self._regions[name] = self._open_expiring(name, ttl, max_bytes)
        elif region is None or any(given is not None for given in settings) or handle.closed:
            region = self._regions[name] = open_region(handle, name, *settings)
            if not isinstance(region, DirectRegion):
                self._prepare_replicated(region)
        return region

    def _open_expiring(self, name: str, ttl: Duration | None, max_bytes: Size | None) -> Cache:
        """Open a region as a cache. A new `ttl` must come from another process, as in a deploy."""
        from dsm_native._store.cache.opening import expiring_settings
        from dsm_native._store.cache.settings import optional_seconds

        seconds, key = optional_seconds("ttl", ttl), (os.getpid(), name)
        if seconds is not None and self._region_ttls.get(key, seconds) != seconds:
            raise UsageError(
                f"cannot open region {name!r} with ttl={seconds!r}: this process has opened it "
                f"with ttl={self._region_ttls[key]!r}; use one value, or pass ttl= to put"
            )
        settings = expiring_settings(self._handle, name, ttl, max_bytes)
        if seconds is not None:
            self._region_ttls[key] = seconds
        cache: Cache = self.cache(name, **settings)
        return cache

    def _prepare_replicated(self, region: Region) -> None:
        from dsm_native._store.regions.replicated import ResolvingRegion

        if not self._is_visitor:
            request_nodes(self._handle)  # the nodes propagate changes between the replicas
        if isinstance(region, ResolvingRegion) and region.conflict.startswith("__main__:"):
            from dsm_native._tasks.shipping.definitions import publish

            publish({region.conflict.removeprefix("__main__:").partition(".")[0]})

    def session(self, *, home: Count | None = None, after: bytes | None = None) -> Session:
        """Start a session, whose calls on replicated regions observe its earlier calls.

        Args:
            home: The node whose replicas the session uses. Defaults to this process's home node.
            after: The token of another session. Reads are at least as recent as that session's.

        Returns:
            The `Session`.

        Raises:
            UsageError: If there is no such node, or the token is invalid.
        """
        from dsm_native._store.regions.sessions import Session

        return Session(self, home, after)  # type: ignore[arg-type]

    @property
    def clock(self) -> Clock:
        """The clock that timestamps the writes of replicated regions."""
        from dsm_native._store.regions.clock import Clock

        return Clock(self._handle)

    @property
    def links(self) -> Links:
        """The emulated links between nodes, which can be delayed or cut. See `Links`."""
        from dsm_native._store.health.links import Links

        return Links(self._handle)

    @_reuses_open_cache
    def cache(
        self,
        name: str,
        *,
        max_bytes: Size | None = None,
        maxsize: Count | None = None,
        ttl: Duration | None = None,
        fresh: Duration | None = None,
        store: Any = None,
        load: Callable[[Any], Any] | None = None,
        save: Callable[[Any, Any], Any] | None = None,
        delete: Callable[[Any], Any] | None = None,
        load_many: Callable[[list[Any]], Any] | None = None,
        save_many: Callable[[dict[Any, Any]], Any] | None = None,
        delete_many: Callable[[list[Any]], Any] | None = None,
        write: str | None = None,
        flush_delay: Duration = 1.0,
        load_timeout: Duration = 30.0,
        live: bool = False,
        on_change: str = "invalidate",
        replication_factor: Count | None = None,
    ) -> Cache[Any, Any]:
        """Open or create a cache: a region whose values are loaded, expire and are evicted.

        The bound and the number of replicas belong to the cache. The other settings belong to this
        process, so pass the same everywhere. A call without settings returns the cache that this
        process has already opened under the name. The region "users" is not the cache "users",
        unless it was created with `ttl` or `max_bytes`.

        Args:
            name: The name of the cache, at most 56 bytes.
            max_bytes: The most bytes that all entries take, as a number or a string such as
                "256M". Each entry counts as its value plus 256 bytes. Replicas are not counted.
            maxsize: The most entries, as an alternative to `max_bytes`. The caches that have
                neither share a quarter of /dev/shm or of the memory limit.
            ttl: Seconds until a value expires. Defaults to never.
            fresh: Seconds after which one caller reloads a value while the others get the old one.
            store: A mapping as the backing store, such as `stores.SQLite(path, table)`.
            load: Instead of `store`: returns the value of a key, or raises `KeyError(key)`, which
                is cached too. One process calls it for all. This function and the next five may be
                coroutine functions.
            save: Stores a key and its value in the backing store.
            delete: Deletes a key from the backing store.
            load_many: Takes a list of keys and returns a dict of those that have a value.
            save_many: Stores a dict.
            delete_many: Deletes a list of keys.
            write: With "through", the default, a put returns when the backing store has the value.
                With "back" it returns at once.
            flush_delay: Seconds after which a write-back cache saves a change.
            load_timeout: Seconds that a caller waits for another's load before it loads itself.
            live: Whether this process keeps decoded values and returns the same object until the
                entry changes. Do not modify such an object.
            on_change: With `live=True`, when a changed value is decoded: at the next read
                ("invalidate"), or at once by a thread ("update").
            replication_factor: Replicas of each entry, at most the cluster's. Defaults to 1, and to
                the cluster's for `write="back"`.

        Returns:
            The cache. Annotate it as `Cache[key type, value type]` for type checkers.

        Raises:
            UsageError: If a setting is invalid or contradicts the existing cache.
        """
        given = locals()
        from dsm_native._store.cache.opening import open_cache
        from dsm_native._store.cache.settings import CacheSettings

        settings = CacheSettings(*(given[field] for field in CacheSettings._fields))
        cache = self._caches[name] = open_cache(self._handle, name, settings)
        if cache._writes_back:
            protect = cast("Any", cache)._protect_writes = cast("Any", self)._protect_writes
            protect()
        return cache

    def _end_caches(self) -> None:
        for name in reversed([*self._caches]):
            try:  # it stays listed meanwhile, because SIGTERM flushes the listed ones
                if (cache := self._caches.get(name)) is not None:
                    self._closed_caches += (name,)
                    cache._close()
            finally:
                self._caches.pop(name, None)

    def array(
        self,
        name: str,
        shape: Count | Iterable[Count] | None = None,
        dtype: Any = None,
        *,
        order: str | None = None,
        tile_rows: Count | None = None,
        replication_factor: Count | None = None,
        undo: bool | None = None,
    ) -> Array:
        """Open a shared array, or create it filled with zeros if a shape is given.

        An omitted setting is taken from the existing array. All memory is allocated at once. The
        call waits while another process creates or resizes the array.

        Args:
            name: The array's name, 1 to 64 bytes.
            shape: An int or a tuple of ints, which may be empty or contain zeros.
            dtype: Any numpy dtype of fixed size, including structured ones. Defaults to "f8".
            order: "C" (the default) or "F".
            tile_rows: Rows per tile, the unit of versions. Defaults to about 256 KiB of rows.
            replication_factor: The number of replicas, at most the cluster's, which is the default.
            undo: Whether the tiles of a killed writer are restored (the default) or left torn.

        Returns:
            The `Array`.

        Raises:
            KeyNotFoundError: If the array does not exist and no shape is given.
            UsageError: If a setting is invalid or differs from that of the existing array.
            StoreFullError: If there is not enough shared memory.
        """
        from dsm_native._store.arrays.opening import open_array

        return open_array(
            self._handle, name, shape, dtype, order, tile_rows, replication_factor, undo
        )

    @property
    def arrays(self) -> list[str]:
        """The names of the arrays, sorted."""
        from dsm_native._native.arrays.array_directory import array_names

        return array_names(self._handle)

    def _array_stats(self) -> Iterable[tuple[str, dict[str, Any]]]:
        for name in self.arrays:
            # The array was deleted meanwhile, or it is corrupt, which check() reports.
            with contextlib.suppress(KeyNotFoundError, CorruptError, NoReplicasAvailableError):
                yield name, self.array(name).stats()

    @property
    def regions(self) -> list[str]:
        """The names of the regions in order of creation, with expiring regions last."""
        names = self._handle.region_names() + sorted(expiring_regions(self._handle))
        return [name for name in names if not name.startswith(OWN_REGIONS)]

    def __getitem__(self, key: Any) -> Any:
        return self.default[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self.default[key] = value

    def __delitem__(self, key: Any) -> None:
        del self.default[key]

    def __contains__(self, key: Any) -> bool:
        return key in self.default

    __iter__ = None  # item access alone would make a cluster iterable

    def transaction(self, *, timeout: Duration | None = None) -> Transaction:
        """Start a transaction on `default`. Its `region(other)` method reaches other regions.

        Args:
            timeout: As for `Region.transaction`.

        Returns:
            The `Transaction`, for use in a `with` block.
        """
        return self.default.transaction(timeout=timeout)

    def transact(
        self,
        function: Callable[[Transaction], Result],
        *,
        retries: Count = RETRIES,
        timeout: Duration | None = None,
    ) -> Result:
        """Run a function in a transaction on `default` and commit, retrying after conflicts.

        Args:
            function: Called with the `Transaction`, once per attempt.
            retries: The maximum number of retries.
            timeout: Seconds after which no further attempt starts. Defaults to no limit.

        Returns:
            The result of the call that committed.

        Raises:
            TransactionAbortedError: If every attempt conflicts.
        """
        return self.default.transact(function, retries=retries, timeout=timeout)

    def _all_regions(self) -> list[Region]:
        return [self.region(name) for name in self.regions]

    @staticmethod
    def _count(region: Any) -> int:
        """Count the objects in the local replica. `len` could wait for links or read values."""
        if isinstance(region, RegionReader):
            return RegionReader.__len__(region)
        return int(region._stored_count())  # a cache that was opened as a region
