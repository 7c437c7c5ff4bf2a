"""Transactions over regions in etcd.

The first read fixes the revision of all later reads. The commit is one request, in which etcd
compares the versions that were read and applies all writes or none. A read-only transaction needs
no request, because its reads are from one instant.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import check_lock_timeout, redact
from dsm_native.etcd.expiry import read_unexpired
from dsm_native.etcd.gateway import CompactedError
from dsm_native.etcd.keyspace import (
    OPERATIONS_MAX,
    coded,
    place_of,
    plain,
    revision_of,
    unchanged,
    value_bytes,
    value_from,
    versions_of,
)
from dsm_native.exceptions import (
    KeyNotFoundError,
    LimitError,
    TransactionAbortedError,
    UsageError,
)
from dsm_native.regions.transaction import TransactionBlock, TransactionSteps

if TYPE_CHECKING:
    from dsm_native.etcd.region import EtcdRegion


class _Core:
    """What the views of one transaction share. Objects go by their place in etcd."""

    def __init__(self, region: EtcdRegion, timeout: float | None) -> None:
        self.application, self.timeout = region._application, timeout
        if timeout is not None:
            check_lock_timeout(timeout, "timeout")
        self.state = "open"
        self.error: TransactionAbortedError | None = None
        self.revision: str | None = None
        self.names: dict[str, tuple[str, Any]] = {}  # place -> (region's name, key)
        self.found: dict[str, tuple[int, bytes | None]] = {}
        self.written: dict[str, bytes | None] = {}  # None: deleted
        self.versions: dict[tuple[str, Any], int] = {}

    @property
    def reads(self) -> dict[tuple[str, Any], int]:
        return {self.names[place]: found[0] for place, found in self.found.items()}

    def ready(self) -> None:
        if self.state != "open":
            raise UsageError(f"the transaction is {self.state}; begin another one")

    def look(self, place: str) -> bytes | None:
        self.ready()
        if place in self.written:
            return self.written[place]
        if place not in self.found:
            body = {"key": place} if self.revision is None else {
                "key": place, "revision": self.revision
            }  # fmt: skip
            try:
                answer = read_unexpired(
                    self.application.gateway, "/v3/kv/range", body, self.timeout
                )
            except CompactedError:
                raise self.abort(place, 0, 0, "etcd has dropped the state that it reads") from None
            if self.revision is None:
                self.revision = str(revision_of(answer))
                self.application.see(revision_of(answer))
            kvs = answer.get("kvs")
            self.found[place] = (
                (int(kvs[0]["mod_revision"]), plain(kvs[0].get("value", ""))) if kvs else (0, None)
            )
        return self.found[place][1]

    def abort(self, place: str, expected: int, found: int, why: str) -> TransactionAbortedError:
        region, key = self.names[place]
        self.state = "aborted"
        self.error = TransactionAbortedError(
            f"{key!r} of region {region!r}: {why}. Nothing was changed",
            key=key, region=region, expected=expected, version=found,
        )  # fmt: skip
        return self.error

    def commit(self) -> None:
        self.ready()
        if not self.written:
            self.state = "committed"
            return
        if max(len(self.found), len(self.written)) > OPERATIONS_MAX:
            raise LimitError(
                f"the transaction read {len(self.found)} keys and changes {len(self.written)}; "
                f"etcd takes {OPERATIONS_MAX} of each. Nothing was changed"
            )
        request = {
            "compare": [unchanged(place, version) for place, (version, _) in self.found.items()],
            "success": [
                {"request_delete_range": {"key": place}}
                if data is None
                else {
                    "request_put": {
                        "key": place,
                        "value": coded(data),
                        "ignore_lease": self.found.get(place, (0,))[0] > 0,  # it expires as before
                    }
                }
                for place, data in self.written.items()
            ],
            "failure": [
                {"request_range": {"key": place, "keys_only": True}} for place in self.found
            ],
        }
        self.state = "aborted"  # unless it ends well
        answer = self.application.gateway.change("/v3/kv/txn", request, self.timeout)
        revision = revision_of(answer)
        if answer.get("succeeded"):
            self.application.see(revision, own=True)
            self.versions = {
                self.names[place]: revision
                for place, data in self.written.items()
                if data is not None
            }
            self.state = "committed"
            return
        self.application.see(revision)
        for (place, (version, _)), found in zip(
            self.found.items(), versions_of(answer), strict=True
        ):
            if found != version:
                raise self.abort(
                    place, version, found,
                    f"another has changed it, from version {version} to {found} (0: no object)",
                )  # fmt: skip
        raise AssertionError("etcd refused a transaction without a difference")


class EtcdView(TransactionSteps):
    """One region as a transaction sees it; as `TransactionRegion`."""

    def __init__(self, region: EtcdRegion, core: _Core) -> None:
        self._region, self._core = region, core

    def _named(self, key: Any) -> str:
        place = place_of(self._region._prefix, key)
        self._core.names[place] = (self._region.name, key)
        return place

    def get(self, key: Any, default: Any = None) -> Any:
        """The value of the key as the transaction has it, or `default`."""
        data = self._core.look(self._named(key))
        return default if data is None else value_from(data, self._region.allow_pickle)

    def __contains__(self, key: object) -> bool:
        return self._core.look(self._named(key)) is not None

    def put(self, key: Any, value: Any) -> None:
        """Writes it, when the transaction commits."""
        self._core.ready()
        self._core.written[self._named(key)] = value_bytes(key, value, self._region.allow_pickle)

    def delete(self, key: Any) -> None:
        """Removes the key, when the transaction commits; KeyNotFoundError."""
        place = self._named(key)
        if self._core.look(place) is None:
            raise KeyNotFoundError(key)
        self._core.written[place] = None


class EtcdTransaction(TransactionBlock, EtcdView):
    """Made by `EtcdRegion.transaction`; used as `Transaction`, and itself a view of that region.

    Its commit raises OutcomeUnknownError if the answer is lost, and LimitError beyond 128 keys.
    """

    def __init__(self, region: EtcdRegion, timeout: float | None) -> None:
        super().__init__(region, _Core(region, timeout))

    def region(self, region: EtcdRegion) -> EtcdView:
        """The view of another region of the same application within this transaction."""
        if getattr(region, "_application", None) is not self._core.application:
            raise UsageError(
                f"cannot add {region!r} to the transaction: it does not belong to "
                f"{redact(self._core.application.url)}"
            )
        return EtcdView(region, self._core)
