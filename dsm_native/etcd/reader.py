"""Strong reads of a region in etcd. Each call asks etcd for the latest value."""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from dsm_native.etcd.expiry import read_unexpired, remove_overdue
from dsm_native.etcd.gateway import CompactedError
from dsm_native.etcd.keyspace import (
    OPERATIONS_MAX,
    after,
    coded,
    key_from,
    parts_of,
    place_of,
    plain,
    region_prefix,
    revision_of,
    value_from,
)
from dsm_native.exceptions import KeyNotFoundError, KeyTypeError, UsageError
from dsm_native.regions.region import Region

if TYPE_CHECKING:
    from dsm_native.etcd.application import Application

KEYS_AT_ONCE, VALUES_AT_ONCE = 1000, 64  # of an iteration: values may have 1 MiB


class _Items(ItemsView):  # type: ignore[type-arg]
    """Pairs of keys and values, all as of one instant."""

    _mapping: EtcdReader

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        region = self._mapping
        for kv in region._range(VALUES_AT_ONCE):
            yield region._key_in(kv), region._value_in(kv)


class EtcdReader(Region):
    """The half of `EtcdRegion` that changes nothing."""

    _application: Application
    _label: str
    _pickles: bool
    _prefix: bytes

    def _join(self, application: Application, name: str, allow_pickle: bool) -> None:
        self._application, self._label, self._pickles = application, name, allow_pickle
        self._prefix = region_prefix(application.prefix, name)

    @property
    def name(self) -> str:
        """Its name within the application."""
        return self._label

    @property
    def allow_pickle(self) -> bool:
        """Whether values may be pickles, when they are written and when they are read."""
        return self._pickles

    @property
    def consistency(self) -> str:
        """The level at which calls work that name none."""
        return "strong"

    # ---- reading -------------------------------------------------------------------------------

    def _at_level(self, consistency: str) -> EtcdReader:
        return self._application.region(
            self._label, consistency=consistency, allow_pickle=self._pickles
        )

    def _value_in(self, kv: dict[str, str]) -> Any:
        return value_from(plain(kv.get("value", "")), self._pickles)

    def _key_in(self, kv: dict[str, str]) -> Any:
        return key_from(plain(kv["key"])[len(self._prefix) :])

    def _find(
        self, key: Any, timeout: float | None = None, keys_only: bool = False
    ) -> dict[str, str] | None:
        body = {"key": place_of(self._prefix, key), "keys_only": keys_only}
        answer = read_unexpired(self._application.gateway, "/v3/kv/range", body, timeout)
        kvs = answer.get("kvs")
        # Of an absent key the state is that of the answer: it may have been deleted just before.
        self._application.see(int(kvs[0]["mod_revision"]) if kvs else revision_of(answer))
        return kvs[0] if kvs else None

    def get(self, key: Any, default: Any = None, *, consistency: str | None = None) -> Any:
        """Return the value of the latest completed write, or `default` if the key is absent.

        A weaker `consistency` reads the host's replica instead.
        """
        if consistency is not None:
            return self._at_level(consistency).get(key, default)
        found = self._find(key)
        return default if found is None else self._value_in(found)

    def get_versioned(self, key: Any, *, consistency: str | None = None) -> tuple[Any, int]:
        """(value, version) of the key; KeyNotFoundError if it is absent."""
        if consistency is not None:
            return self._at_level(consistency).get_versioned(key)
        found = self._find(key)
        if found is None:
            raise KeyNotFoundError(key)
        return self._value_in(found), int(found["mod_revision"])

    def __getitem__(self, key: Any) -> Any:
        return self.get_versioned(key)[0]

    def _count(self, body: dict[str, Any]) -> int:
        answer = self._application.gateway.read("/v3/kv/range", {**body, "count_only": True})
        self._application.see(revision_of(answer))
        return int(answer.get("count", 0))

    def __contains__(self, key: Any) -> bool:
        try:
            return self._find(key, keys_only=True) is not None
        except KeyTypeError:
            return False

    def _whole(self) -> dict[str, Any]:
        return {"key": coded(self._prefix), "range_end": coded(after(self._prefix))}

    def __len__(self) -> int:
        return self._count(self._whole())

    def _range(self, limit: int, keys_only: bool = False) -> Iterator[dict[str, str]]:
        """All objects as of the first answer; if etcd forgets that, the rest as of then."""
        body = {**self._whole(), "limit": limit, "keys_only": keys_only}
        while True:
            try:
                answer = self._application.gateway.read("/v3/kv/range", body)
            except CompactedError:
                del body["revision"]
                continue
            if "revision" not in body:
                body["revision"] = str(revision_of(answer))
                self._application.see(revision_of(answer))
            for kv in answer.get("kvs", ()):
                if parts_of(self._application.prefix, plain(kv["key"])) is None:
                    continue
                if not remove_overdue(self._application.gateway, [kv]):
                    yield kv
            if not answer.get("more"):
                return
            body["key"] = coded(plain(answer["kvs"][-1]["key"]) + b"\0")

    def __iter__(self) -> Iterator[Any]:
        """All keys, as of one instant."""
        for kv in self._range(KEYS_AT_ONCE, keys_only=True):
            yield self._key_in(kv)

    def items(self, *, consistency: str | None = None) -> ItemsView[Any, Any]:
        """A view of (key, value); an iteration shows them all as of one instant."""
        return _Items(self) if consistency is None else self._at_level(consistency).items()

    def get_many(
        self, keys: Iterable[Any], default: Any = None, *, consistency: str | None = None
    ) -> list[Any]:
        """Return the keys' values in order, or `default`. Each 128 keys are read at one instant."""
        if consistency is not None:
            return self._at_level(consistency).get_many(keys, default)
        asked = [{"request_range": {"key": place_of(self._prefix, key)}} for key in keys]
        result: list[Any] = []
        for some in range(0, len(asked), OPERATIONS_MAX):
            request = {"success": asked[some : some + OPERATIONS_MAX]}
            answer = read_unexpired(self._application.gateway, "/v3/kv/txn", request)
            self._application.see(revision_of(answer))
            for response in answer["responses"]:
                kvs = response["response_range"].get("kvs")
                result.append(self._value_in(kvs[0]) if kvs else default)
        return result

    def view(self, key: Any, *, consistency: str | None = None) -> Any:
        """UsageError: what lies on other machines cannot be looked at in place."""
        if consistency is not None:
            return self._at_level(consistency).view(key)
        place_of(self._prefix, key)
        raise UsageError(
            f"view() shows what lies on this host; open region {self._label!r} with "
            f'consistency="sequential", "causal" or "eventual", or use get()'
        )
