"""Applies an etcd transaction exactly once, even if its request or reply is lost or late.

A receipt is a key that one call uses at a time. The transaction requires the receipt's last
revision and writes APPLIED to it. After a lost reply, the client writes CANCELED under the same
condition. At most one of the two succeeds, so the receipt holds the outcome, whatever others have
written since. A canceled request can never be applied, and the client sends a new one.

Later calls reuse the receipt. Its lease outlasts each call's timeout and is never renewed, so no
thread is needed and the receipts of a killed process expire. A request that arrives after that
fails, because etcd rejects a transaction that writes with an expired lease.
"""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass
from posix import urandom
from typing import Any

from dsm_native._etcd.access import AccessDeniedError
from dsm_native._etcd.gateway import (
    REQUEST_S,
    UNCHANGED,
    Gateway,
    GoneError,
    QuotaExceededError,
    seconds_left,
)
from dsm_native._etcd.keyspace import (
    OPERATIONS_MAX,
    put_request,
    range_request,
    receipt_key,
    revision_of,
    to_base64,
    version_condition,
)
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Duration
from dsm_native.exceptions import DSMError, OutcomeUnknownError, StoreFullError, UnreachableError

APPLIED, CANCELED = b"applied", b"canceled"
REUSE_S = 30  # a lease has this much time for later calls
TIMEOUT_MAX_S = 3600  # a longer timeout does not make the lease longer
Message = dict[str, Any]


@dataclass(eq=False)
class _Receipt:
    key: str
    lease: str
    expires_at: float  # etcd does not end the lease before this
    revision: int = 0
    is_reused: bool = False

    def encode(self, outcome: bytes) -> bytes:
        """Return the value that records the outcome of the current attempt."""
        return b"%b after %d" % (outcome, self.revision)

    def guard(self, request: Message, outcome: bytes) -> Message:
        """Return the transaction with the receipt as the last entry of each of its lists."""
        success = request.get("success", [])
        if len(success) == OPERATIONS_MAX:  # etcd adds only the longest list of each level
            success = [
                {"request_txn": {"success": success[start : start + 2]}}
                for start in range(0, OPERATIONS_MAX, 2)
            ]
        return {
            "compare": [*request.get("compare", ()), version_condition(self.key, self.revision)],
            "success": [*success, put_request(self.key, self.encode(outcome), self.lease)],
            "failure": [*request.get("failure", ()), range_request(self.key)],
        }


def _has_space_for_receipt(request: Message) -> bool:
    nested = 2 if len(request["success"]) == OPERATIONS_MAX else 0
    return len(request.get("compare", ())) + 1 + nested <= OPERATIONS_MAX


class Receipts:
    """The receipts of one process in one application. Any thread may call the methods."""

    def __init__(self, gateway: Gateway, prefix: bytes) -> None:
        self._gateway, self._prefix = gateway, prefix
        self._idle: list[_Receipt] = []
        self._unsettled: set[_Receipt] = set()  # their calls have raised, and may still be applied
        self._denied_until = 0.0  # spares a user who may write no receipt a request for each write

    def commit(self, request: Message, timeout: Duration | None = None) -> Message:
        """Run a transaction whose failure branch only reads, and return etcd's reply.

        If the reply to a successful transaction was lost, the result has no "responses".

        Raises:
            UnreachableError: If the transaction was not applied in time, and never will be.
            OutcomeUnknownError: If etcd did not report the outcome in time.
            GoneError: If the transaction uses an expired lease.
        """
        deadline = self._gateway.deadline_after(timeout)
        is_denied = False
        if _has_space_for_receipt(request) and not seconds_left(self._denied_until):
            try:
                return self._commit_with_receipt(request, deadline)
            except (StoreFullError, AccessDeniedError) as error:
                # A full etcd still deletes keys, and a user may have access to single regions only.
                is_denied = isinstance(error, AccessDeniedError)
        reply = self._commit_without_receipt(request, seconds_left(deadline))
        if is_denied:
            self._denied_until = time.monotonic() + REUSE_S
        return reply

    def _commit_without_receipt(self, request: Message, timeout: float) -> Message:
        match request:
            case {"success": [{"request_delete_range": keys}], **rest} if not rest:
                # Unlike a transaction, this request is never checked against etcd's quota.
                reply = self._gateway.change("/v3/kv/deleterange", keys, timeout)
                return {"succeeded": True, "header": reply["header"]}
        return self._gateway.change("/v3/kv/txn", request, timeout)

    def _commit_with_receipt(self, request: Message, deadline: float) -> Message:
        while True:
            receipt = self._take(deadline)
            try:
                reply = self._attempt(receipt, request, deadline)
            except GoneError:
                self._revoke(receipt, seconds_left(deadline))
                if not receipt.is_reused and seconds_left(receipt.expires_at):
                    raise  # the expired lease is the caller's
                continue
            except (UnreachableError, StoreFullError, AccessDeniedError):
                self._idle.append(receipt)
                raise
            except BaseException:
                self._unsettled -= {
                    each for each in self._unsettled.copy() if not seconds_left(each.expires_at)
                }
                self._unsettled.add(receipt)
                raise
            self._idle.append(receipt)
            if reply is not None:
                return reply
            if not seconds_left(deadline):
                raise UnreachableError(
                    f"no member of etcd at {', '.join(self._gateway.members)} applied the write "
                    f"in time. {UNCHANGED}"
                )

    def _take(self, deadline: float) -> _Receipt:
        """Return an unused receipt that exists at least until the deadline."""
        needed_s = min(seconds_left(deadline), TIMEOUT_MAX_S) + 2 * REQUEST_S
        with contextlib.suppress(IndexError):
            while True:
                if seconds_left((receipt := self._idle.pop()).expires_at) > needed_s:
                    receipt.is_reused = True
                    return receipt
        ttl = math.ceil(2 * needed_s) + REUSE_S
        expires_at = time.monotonic() + ttl
        reply = self._gateway.read("/v3/lease/grant", {"TTL": str(ttl)}, seconds_left(deadline))
        return _Receipt(receipt_key(self._prefix, urandom(12).hex()), reply["ID"], expires_at)

    def _attempt(self, receipt: _Receipt, request: Message, deadline: float) -> Message | None:
        """Send the transaction once. Return None if it was not evaluated, and never will be."""
        guarded = receipt.guard(request, APPLIED)
        if "compare" not in request:  # it hardly ever fails, and each operation costs etcd time
            del guarded["failure"]
        try:
            reply = self._gateway.change("/v3/kv/txn", guarded, seconds_left(deadline))
        except OutcomeUnknownError as error:
            recovered = self._settle(receipt, error, deadline)
            if recovered is None and isinstance(error, QuotaExceededError):
                raise
            return recovered
        if "failure" not in guarded and not reply.get("succeeded"):
            return self._fetch_outcome(receipt, deadline)
        response = reply["responses"].pop()
        if reply.get("succeeded"):
            receipt.revision = revision_of(reply)
            return reply
        (pair,) = response["response_range"].get("kvs", [{}])
        if int(pair.get("mod_revision", 0)) == receipt.revision:
            return reply
        # A proxy repeated the request, or etcd was restored.
        return self._read_outcome(receipt, pair)

    def _settle(
        self, receipt: _Receipt, error: OutcomeUnknownError, deadline: float
    ) -> Message | None:
        """Cancel an unconfirmed attempt, or return its reply if it was applied."""
        if not seconds_left(deadline) and not isinstance(error, QuotaExceededError):
            raise error
        try:
            if isinstance(error, QuotaExceededError):  # etcd has finished with the request
                return self._fetch_outcome(receipt, deadline)
            cancel = receipt.guard({}, CANCELED)
            reply = self._gateway.read("/v3/kv/txn", cancel, seconds_left(deadline))
        except DSMError as cause:
            raise OutcomeUnknownError(*error.args) from cause
        if reply.get("succeeded"):
            receipt.revision = revision_of(reply)
            return None
        pairs = reply["responses"][0]["response_range"].get("kvs")
        if not pairs:  # the lease has expired
            raise error
        return self._read_outcome(receipt, pairs[0])

    def _fetch_outcome(self, receipt: _Receipt, deadline: float) -> Message | None:
        """Read the outcome of an attempt that etcd has finished with."""
        try:
            found = self._gateway.read("/v3/kv/range", {"key": receipt.key}, seconds_left(deadline))
        except DSMError as cause:
            raise OutcomeUnknownError(
                "etcd did not confirm the write: the change may have been made. Read the key to "
                "find out"
            ) from cause
        return self._read_outcome(receipt, found.get("kvs", [{}])[0])

    @staticmethod
    def _read_outcome(receipt: _Receipt, pair: Message) -> Message | None:
        is_applied = pair.get("value") == to_base64(receipt.encode(APPLIED))
        receipt.revision = int(pair.get("mod_revision", 0))
        if not pair:
            receipt.expires_at = 0.0
        return {"succeeded": True, "header": {"revision": receipt.revision}} if is_applied else None

    def _revoke(self, receipt: _Receipt, timeout: float | None) -> None:
        with contextlib.suppress(GoneError):
            self._gateway.read("/v3/lease/revoke", {"ID": receipt.lease}, timeout)

    def cancel_unsettled(self, timeout: float | None) -> None:
        """Ensure that no request of a call that has raised is applied from now on."""
        for receipt in self._unsettled.copy():
            self._revoke(receipt, timeout)
            self._unsettled.discard(receipt)

    def close(self) -> None:
        """Delete the unused receipts. If etcd is unreachable, they expire."""
        with contextlib.suppress(DSMError, IndexError):
            self.cancel_unsettled(0)
            while True:
                self._revoke(self._idle.pop(), 0)
