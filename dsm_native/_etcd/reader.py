"""Strong reads of a region in etcd. Each call asks etcd for the latest value."""

from __future__ import annotations

from collections.abc import Hashable, ItemsView, Iterable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar, overload

from dsm_native._base.validation import check_level
from dsm_native._etcd.expiry import read_unexpired, remove_overdue
from dsm_native._etcd.gateway import CompactedError
from dsm_native._etcd.keyspace import (
    OPERATIONS_MAX,
    decode_key,
    decode_value,
    encode_key,
    from_base64,
    metadata_range,
    prefix_range,
    region_prefix,
    revision_of,
    split_key,
    to_base64,
)
from dsm_native._native.parsing import Duration
from dsm_native._native.regions.pending_writes import complete_pending
from dsm_native._native.regions.prefixes import Prefix
from dsm_native._native.regions.reader import RegionReader
from dsm_native._store.regions.region import Key, Region, Value
from dsm_native.exceptions import KeyNotFoundError, KeyTypeError, UsageError

if TYPE_CHECKING:
    from dsm_native._etcd.application import Application
    from dsm_native._store.regions.call_threads import CallThreads

T = TypeVar("T")
KEYS_PER_PAGE, VALUES_PER_PAGE = 1000, 64  # a value may have 1 MiB


class _Items(ItemsView):  # type: ignore[type-arg]
    """The (key, value) pairs of a region. Each iteration reads a snapshot."""

    _mapping: EtcdReader

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        region = self._mapping
        for pair in region._range(VALUES_PER_PAGE):
            yield region._decode_key(pair), region._decode_value(pair)


class EtcdReader(Region[Key, Value]):
    """The read methods of `EtcdRegion`."""

    _application: Application
    _region_name: str
    _allow_pickle: bool
    _prefix: bytes

    def _bind(self, application: Application, name: str, allow_pickle: bool) -> None:
        self._application, self._region_name, self._allow_pickle = application, name, allow_pickle
        self._prefix = region_prefix(application._prefix, name)

    @property
    def name(self) -> str:
        """The region's name within the application."""
        return self._region_name

    @property
    def allow_pickle(self) -> bool:
        """Whether this handle reads and writes values that need pickle."""
        return self._allow_pickle

    @property
    def consistency(self) -> str:
        """The consistency level of calls that do not pass one."""
        return "strong"

    @property
    def _identity(self) -> tuple[object, str]:
        """Equal for this process's handles of the region at all levels."""
        return self._application, self._region_name

    # ---- reading -------------------------------------------------------------------------------

    def _at_level(self, consistency: str) -> EtcdReader:
        return self._application.region(
            self._region_name, consistency=consistency, allow_pickle=self._allow_pickle
        )

    def _decode_value(self, pair: dict[str, str]) -> Any:
        return decode_value(from_base64(pair.get("value", "")), self._allow_pickle)

    def _decode_key(self, pair: dict[str, str]) -> Any:
        return decode_key(from_base64(pair["key"])[len(self._prefix) :])

    def _find(
        self, key: Any, timeout: Duration | None = None, keys_only: bool = False
    ) -> dict[str, str] | None:
        complete_pending(self._identity)
        etcd_key = encode_key(self._prefix, key)
        body = metadata_range(etcd_key) if keys_only else {"key": etcd_key}
        reply = read_unexpired(self._application._gateway, "/v3/kv/range", body, timeout)
        pairs = reply.get("kvs")
        # An absent key may have been deleted at any revision up to that of the reply.
        self._application._observe(int(pairs[0]["mod_revision"]) if pairs else revision_of(reply))
        return pairs[0] if pairs else None

    if TYPE_CHECKING:

        @overload
        def get(self, key: Key, *, consistency: str | None = None) -> Value | None: ...
        @overload
        def get(self, key: Key, default: T, *, consistency: str | None = None) -> Value | T: ...

    def get(self, key: Key, default: Any = None, *, consistency: str | None = None) -> Any:
        """Return the value of the latest completed write, or `default` if the key is absent.

        A weaker `consistency` reads the host's replica instead.
        """
        if consistency is not None:
            return self._at_level(consistency).get(key, default)
        pair = self._find(key)
        return default if pair is None else self._decode_value(pair)

    if TYPE_CHECKING:

        @overload
        async def get_async(self, key: Key, *, consistency: str | None = None) -> Value | None: ...
        @overload
        async def get_async(
            self, key: Key, default: T, *, consistency: str | None = None
        ) -> Value | T: ...

    async def get_async(
        self, key: Key, default: Any = None, *, consistency: str | None = None
    ) -> Any:
        """Return a key's value without blocking the event loop. See `Region.get_async`."""
        level = check_level(consistency) or self.consistency
        replica = self._application._replica_regions.get(
            (self._region_name, level, self._allow_pickle)
        )
        if (
            replica is not None
            and not replica._handle.closed
            and replica._try_prepare_read(key, None)
        ):
            return RegionReader.get(replica, key, default)
        return await self._get_in_thread(key, default, consistency)

    def _name_lane(self, consistency: str | None) -> Hashable:
        level = check_level(consistency) or self.consistency
        return None if level == "strong" else (self._region_name, level)

    def _get_threads(self) -> CallThreads:
        return self._application._call_threads.get()

    def get_versioned(self, key: Key, *, consistency: str | None = None) -> tuple[Value, int]:
        """Return the value of a key and its version, which is an etcd revision.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        if consistency is not None:
            return self._at_level(consistency).get_versioned(key)
        pair = self._find(key)
        if pair is None:
            raise KeyNotFoundError(key)
        return self._decode_value(pair), int(pair["mod_revision"])

    def __getitem__(self, key: Key) -> Value:
        return self.get_versioned(key)[0]

    def __contains__(self, key: Any) -> bool:
        try:
            return self._find(key, keys_only=True) is not None
        except KeyTypeError:
            return False

    def _key_range(self) -> dict[str, Any]:
        return prefix_range(self._prefix)

    def __len__(self) -> int:
        complete_pending(self._identity)
        count = {"request_range": {**self._key_range(), "count_only": True}}
        no_leases = {**self._key_range(), "target": "LEASE", "result": "EQUAL", "lease": "0"}
        request = {"compare": [no_leases], "success": [count]}
        reply = self._application._gateway.read("/v3/kv/txn", request)
        if not reply.get("succeeded"):  # some values may be overdue
            return sum(1 for _pair in self._range(KEYS_PER_PAGE, keys_only=True))
        self._application._observe(revision_of(reply))
        return int(reply["responses"][0]["response_range"].get("count", 0))

    def _range(self, limit: int, keys_only: bool = False) -> Iterator[dict[str, str]]:
        """Yield a snapshot of the region. If etcd compacts it, continue from a newer one."""
        complete_pending(self._identity)
        body = {**self._key_range(), "limit": limit, "keys_only": keys_only}
        while True:
            try:
                reply = self._application._gateway.read("/v3/kv/range", body)
            except CompactedError:
                del body["revision"]
                continue
            if "revision" not in body:
                body["revision"] = str(revision_of(reply))
                self._application._observe(revision_of(reply))
            for pair in reply.get("kvs", ()):
                if split_key(self._application._prefix, from_base64(pair["key"])) is None:
                    continue
                if not remove_overdue(self._application._gateway, [pair]):
                    yield pair
            if not reply.get("more"):
                return
            body["key"] = to_base64(from_base64(reply["kvs"][-1]["key"]) + b"\0")

    def __iter__(self) -> Iterator[Key]:
        """Iterate over a snapshot of the keys."""
        for pair in self._range(KEYS_PER_PAGE, keys_only=True):
            yield self._decode_key(pair)

    def items(
        self, *, prefix: Prefix | None = None, consistency: str | None = None
    ) -> ItemsView[Key, Value]:
        """Return a view of the (key, value) pairs. Without `prefix`, it iterates over snapshots."""
        if prefix is None and consistency is None:
            return _Items(self)
        return super().items(prefix=prefix, consistency=consistency)

    def get_many(
        self, keys: Iterable[Any], default: Any = None, *, consistency: str | None = None
    ) -> list[Any]:
        """Return the keys' values in order, or `default`. Each 128 keys are read at one instant."""
        if consistency is not None:
            return self._at_level(consistency).get_many(keys, default)
        complete_pending(self._identity)
        ranges = [{"request_range": {"key": encode_key(self._prefix, key)}} for key in keys]
        result: list[Any] = []
        for start in range(0, len(ranges), OPERATIONS_MAX):
            request = {"success": ranges[start : start + OPERATIONS_MAX]}
            reply = read_unexpired(self._application._gateway, "/v3/kv/txn", request)
            self._application._observe(revision_of(reply))
            for response in reply["responses"]:
                pairs = response["response_range"].get("kvs")
                result.append(self._decode_value(pairs[0]) if pairs else default)
        return result

    def view(self, key: Any, *, consistency: str | None = None) -> Any:
        """Return a value in place from the host's replica, which needs a weaker `consistency`.

        Raises:
            UsageError: If the level is "strong", because those reads do not use the replica.
        """
        if consistency is not None:
            return self._at_level(consistency).view(key)
        encode_key(self._prefix, key)
        raise UsageError(
            f"cannot view {key!r} of region {self._region_name!r}: a strong region is not stored "
            f'on this host; use get(), or pass consistency="sequential", "causal" or "eventual"'
        )
