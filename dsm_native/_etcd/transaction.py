"""Transactions over regions in etcd.

The first read fixes the revision of all later reads. The commit is one request, in which etcd
compares the versions that were read and applies all writes or none. A read-only transaction needs
no request, because its reads are from one instant.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import check_lock_timeout, redact
from dsm_native._etcd.expiry import read_unexpired
from dsm_native._etcd.gateway import CompactedError
from dsm_native._etcd.keyspace import (
    OPERATIONS_MAX,
    decode_value,
    encode_key,
    encode_value,
    from_base64,
    revision_of,
    to_base64,
    version_condition,
    versions_of,
)
from dsm_native._native.parsing import Duration
from dsm_native._native.regions.transaction import ReadValues
from dsm_native._store.regions.transaction import TransactionBlock, TransactionSteps
from dsm_native.exceptions import (
    KeyNotFoundError,
    LimitError,
    TransactionAbortedError,
    UsageError,
)

if TYPE_CHECKING:
    from dsm_native._etcd.region import EtcdRegion


class _State:
    """The state that the views of one transaction share. Its tables are indexed by etcd key."""

    def __init__(self, region: EtcdRegion, timeout: Duration | None) -> None:
        self.application, self.timeout = region._application, timeout
        if timeout is not None:
            check_lock_timeout(timeout, "timeout")
        self.state = "open"
        self.error: TransactionAbortedError | None = None
        self.revision: str | None = None
        self.names: dict[str, tuple[str, Any]] = {}  # the region's name and the key
        self.snapshot: dict[str, tuple[int, bytes | None]] = {}
        self.written: dict[str, bytes | None] = {}  # None means deleted
        self.versions: dict[tuple[str, Any], int] = {}
        self.read_values = ReadValues()

    @property
    def reads(self) -> dict[tuple[str, Any], int]:
        return {self.names[etcd_key]: found[0] for etcd_key, found in self.snapshot.items()}

    def ready(self) -> None:
        if self.state != "open":
            raise UsageError(f"cannot use the transaction: it is {self.state}; start a new one")

    def read(self, etcd_key: str) -> bytes | None:
        self.ready()
        if etcd_key in self.written:
            return self.written[etcd_key]
        if etcd_key not in self.snapshot:
            body = {"key": etcd_key} if self.revision is None else {
                "key": etcd_key, "revision": self.revision
            }  # fmt: skip
            try:
                reply = read_unexpired(
                    self.application._gateway, "/v3/kv/range", body, self.timeout
                )
            except CompactedError:
                raise self.abort(
                    etcd_key, 0, 0, "etcd has compacted the transaction's revision"
                ) from None
            if self.revision is None:
                self.revision = str(revision_of(reply))
                self.application._observe(revision_of(reply))
            pairs = reply.get("kvs")
            self.snapshot[etcd_key] = (
                (int(pairs[0]["mod_revision"]), from_base64(pairs[0].get("value", "")))
                if pairs
                else (0, None)
            )
        return self.snapshot[etcd_key][1]

    def abort(
        self, etcd_key: str, expected: int, found: int, cause: str
    ) -> TransactionAbortedError:
        region, key = self.names[etcd_key]
        self.state = "aborted"
        self.error = TransactionAbortedError(
            f"the transaction was aborted at {key!r} of region {region!r}: {cause}. Nothing was "
            f"changed; run the transaction again",
            key=key, region=region, expected=expected, version=found,
        )  # fmt: skip
        return self.error

    def commit(self) -> None:
        self.ready()
        if not self.written:
            self.state = "committed"
            return
        if max(len(self.snapshot), len(self.written)) > OPERATIONS_MAX:
            raise LimitError(
                f"cannot commit a transaction that read {len(self.snapshot)} keys and writes "
                f"{len(self.written)}: etcd allows {OPERATIONS_MAX} of each. Nothing was changed; "
                f"split the transaction"
            )
        request = {
            "compare": [
                version_condition(etcd_key, version)
                for etcd_key, (version, _) in self.snapshot.items()
            ],
            "success": [
                {"request_delete_range": {"key": etcd_key}}
                if data is None
                else {
                    "request_put": {
                        "key": etcd_key,
                        "value": to_base64(data),
                        "ignore_lease": self.snapshot.get(etcd_key, (0,))[0] > 0,  # keep its TTL
                    }
                }
                for etcd_key, data in self.written.items()
            ],
            "failure": [
                {"request_range": {"key": etcd_key, "keys_only": True}}
                for etcd_key in self.snapshot
            ],
        }
        self.state = "aborted"  # until the commit is confirmed
        reply = self.application._write(request, self.timeout)
        revision = revision_of(reply)
        if reply.get("succeeded"):
            self.versions = {
                self.names[etcd_key]: revision
                for etcd_key, data in self.written.items()
                if data is not None
            }
            self.state = "committed"
            return
        self.application._observe(revision)
        for (etcd_key, (version, _)), found in zip(
            self.snapshot.items(), versions_of(reply), strict=True
        ):
            if found != version:
                raise self.abort(
                    etcd_key, version, found,
                    f"another writer changed it from version {version} to {found} (0 is absent)",
                )  # fmt: skip
        raise AssertionError("etcd rejected a transaction although no version differs")


class EtcdView(TransactionSteps):
    """One region within a transaction. It has the interface of `TransactionRegion`."""

    def __init__(self, region: EtcdRegion, core: _State) -> None:
        self._region, self._core = region, core

    def _register_key(self, key: Any) -> str:
        etcd_key = encode_key(self._region._prefix, key)
        self._core.names[etcd_key] = (self._region.name, key)
        return etcd_key

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the key's value within the transaction, or `default` if it is absent."""
        data = self._core.read(self._register_key(key))
        if data is None:
            return default
        value = decode_value(data, self._region.allow_pickle)
        self._watch(key, value)
        return value

    def _watch(self, key: Any, value: Any) -> None:
        self._core.read_values.watch(self._register_key(key), self._region.name, key, value)

    def __contains__(self, key: object) -> bool:
        return self._core.read(self._register_key(key)) is not None

    def put(self, key: Any, value: Any) -> None:
        """Store a value when the transaction commits."""
        self._core.ready()
        etcd_key = self._register_key(key)
        self._core.written[etcd_key] = encode_value(key, value, self._region.allow_pickle)
        self._core.read_values.note_write(etcd_key, value)

    def delete(self, key: Any) -> None:
        """Remove a key when the transaction commits.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        etcd_key = self._register_key(key)
        if self._core.read(etcd_key) is None:
            raise KeyNotFoundError(key)
        self._core.written[etcd_key] = None
        self._core.read_values.note_write(etcd_key, None)


class EtcdTransaction(TransactionBlock, EtcdView):
    """A transaction in etcd, and its view of one region. Created by `EtcdRegion.transaction`.

    It has the interface of `Transaction`. Its commit raises LimitError beyond 128 keys read or 128
    keys written.
    """

    def __init__(self, region: EtcdRegion, timeout: Duration | None) -> None:
        super().__init__(region, _State(region, timeout))

    def region(self, region: EtcdRegion) -> EtcdView:
        """Return the view of another region within this transaction.

        Raises:
            UsageError: If the region belongs to another application.
        """
        if getattr(region, "_application", None) is not self._core.application:
            raise UsageError(
                f"cannot add {region!r} to the transaction: it does not belong to "
                f"{redact(self._core.application.url)}"
            )
        return EtcdView(region, self._core)
