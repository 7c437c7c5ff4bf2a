"""Writes to regions that are stored in etcd. `near.py` adds reads from the host's replica.

Each write is one atomic request. A version is an etcd revision, which grows with every change in
that etcd.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from dsm_native._base.validation import check_level, redact
from dsm_native.etcd.expiry import grant_lease, list_pairs, remove_overdue
from dsm_native.etcd.gateway import REQUEST_S, UNCHANGED, left
from dsm_native.etcd.keyspace import (
    OPERATIONS_MAX,
    VALUE_BYTES_MAX,
    check_version,
    coded,
    place_of,
    revision_of,
    unchanged,
    value_bytes,
    versions_of,
)
from dsm_native.etcd.lock import EtcdLock
from dsm_native.etcd.reader import EtcdReader
from dsm_native.etcd.transaction import EtcdTransaction
from dsm_native.exceptions import (
    DSMError,
    KeyNotFoundError,
    LockTimeoutError,
    NotOwnerError,
    UsageError,
    ValueTypeError,
    VersionConflictError,
)
from dsm_native.regions.counters import add_to_counter, fits_counter
from dsm_native.regions.transaction import RETRIES, Result, pause, transact

_MISSING = object()


class EtcdRegion(EtcdReader):
    """A strong region in etcd. Created by `Application.region`.

    Every machine reads the latest completed write. Calls take milliseconds, and a value has at most
    1 MiB. A call without a reply raises UnreachableError if nothing was changed, and
    OutcomeUnknownError if the write may have been applied.
    """

    def _change(
        self,
        key: Any,
        operation: dict[str, Any],
        if_version: int | None,
        while_held: EtcdLock | None,
        timeout: float | None,
    ) -> dict[str, Any]:
        """The answer, if the conditions hold. VersionConflictError, NotOwnerError."""
        place = place_of(self._prefix, key)
        conditions = []
        if if_version is not None:
            conditions.append(unchanged(place, check_version("if_version", if_version)))
        if while_held is not None:
            conditions.append(while_held.condition())
        request = {
            "compare": conditions,
            "success": [operation],
            "failure": [{"request_range": {"key": place, "keys_only": True}}],
        }
        gateway = self._application.gateway
        answer = gateway.change("/v3/kv/txn", request, timeout)
        if not answer.get("succeeded") and remove_overdue(gateway, list_pairs(answer), timeout):
            answer = gateway.change("/v3/kv/txn", request, timeout)
        if answer.get("succeeded"):
            self._application.see(revision_of(answer), own=True)
            response: dict[str, Any] = answer["responses"][0]
            return {**answer, **next(iter(response.values())), "header": answer["header"]}
        self._application.see(revision_of(answer))
        (found,) = versions_of(answer)
        if if_version is None or found == if_version:
            raise NotOwnerError(f"{while_held!r} is no longer held, so {key!r} was not changed")
        raise VersionConflictError(
            f"{key!r}: expected version {if_version}, found "
            + (f"version {found}" if found else "no object"),
            found,
        )

    def put(
        self,
        key: Any,
        value: Any,
        *,
        if_version: int | None = None,
        timeout: float | None = None,
        ttl: float | None = None,
        while_held: EtcdLock | None = None,
        consistency: str | None = None,
    ) -> int:
        """Store a value.

        Args:
            key: The key.
            value: The value.
            if_version: Store only if the key has this version. 0 means that it must be absent.
            timeout: Seconds to wait for etcd. Defaults to `lock_timeout`. 0 tries each member once,
                for two seconds in total.
            ttl: Seconds until the value expires. It is rounded up to whole seconds, and to at least
                etcd's election time of about two seconds.
            while_held: Store only if this lock is still held.
            consistency: Validated only, because every write goes to etcd.

        Returns:
            The new version.

        Raises:
            VersionConflictError: If `if_version` does not match.
            NotOwnerError: If the lock `while_held` was lost.
            LimitError: If the value is larger than 1 MiB.
            OutcomeUnknownError: If the value may or may not have been stored.
        """
        check_level(consistency)
        end = self._application.gateway.end_of(timeout)
        place = place_of(self._prefix, key)
        data = value_bytes(key, value, self._pickles)
        operation: dict[str, Any] = {"key": place, "value": coded(data)}
        if ttl is not None:
            operation["lease"] = grant_lease(self._application.gateway, place, ttl, end)
            timeout = left(end)
        if if_version is None and while_held is None:
            answer = self._application.gateway.change("/v3/kv/put", operation, timeout)
            self._application.see(revision_of(answer), own=True)
        else:
            request = {"request_put": operation}
            answer = self._change(key, request, if_version, while_held, timeout)
        return revision_of(answer)

    def __setitem__(self, key: Any, value: Any) -> None:
        self.put(key, value)

    def put_many(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        *,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> None:
        """Store a mapping or an iterable of (key, value) pairs.

        Each batch of up to 128 keys and 1 MiB is atomic. If one fails, earlier ones remain stored.
        """
        check_level(consistency)
        batch: dict[str, bytes] = {}
        size = stored = 0
        try:
            for key, value in items.items() if isinstance(items, Mapping) else items:
                place, data = place_of(self._prefix, key), value_bytes(key, value, self._pickles)
                size += len(place) + len(data)
                if len(batch) == OPERATIONS_MAX or size > VALUE_BYTES_MAX:
                    # First forgotten, then sent: it may have been stored even if this raises.
                    ready, batch, size = batch, {}, len(place) + len(data)
                    self._put_batch(ready, timeout, stored)
                    stored += len(ready)
                batch[place] = data
        finally:
            self._put_batch(batch, timeout, stored)

    def _put_batch(self, batch: dict[str, bytes], timeout: float | None, stored: int) -> None:
        if batch:
            puts = [
                {"request_put": {"key": place, "value": coded(data)}}
                for place, data in batch.items()
            ]
            try:
                answer = self._application.gateway.change("/v3/kv/txn", {"success": puts}, timeout)
            except DSMError as error:
                if stored:
                    partial = f"Only the first {stored} keys of put_many() were stored"
                    error.args = (str(error).replace(UNCHANGED, partial),)
                raise
            self._application.see(revision_of(answer), own=True)

    def delete(
        self,
        key: Any,
        *,
        if_version: int | None = None,
        timeout: float | None = None,
        while_held: EtcdLock | None = None,
        consistency: str | None = None,
    ) -> int:
        """Remove a key. The arguments have the same meaning as for `put`.

        Returns:
            The version of the deletion.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        check_level(consistency)
        operation = {"key": place_of(self._prefix, key)}
        if if_version is None and while_held is None:
            answer = self._application.gateway.change("/v3/kv/deleterange", operation, timeout)
            self._application.see(revision_of(answer), own=True)
        else:
            request = {"request_delete_range": operation}
            answer = self._change(key, request, if_version, while_held, timeout)
        if not int(answer.get("deleted", 0)):
            raise KeyNotFoundError(key)
        return revision_of(answer)

    def __delitem__(self, key: Any) -> None:
        self.delete(key)

    def clear(self) -> None:
        """Remove all keys atomically."""
        answer = self._application.gateway.change("/v3/kv/deleterange", self._whole())
        self._application.see(revision_of(answer), own=True)

    def add(
        self,
        key: Any,
        difference: int = 1,
        *,
        delta: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> int:
        """Add to a counter atomically, like `Region.add`. A missing key starts at 0.

        One key sustains a few hundred additions per second from all clients together. For higher
        rates, count locally and add the sum periodically.

        Returns:
            The new value.
        """
        if delta is not None:
            difference = delta
        check_level(consistency)
        if type(difference) is not int:
            raise ValueTypeError(f"add() takes an int, not {type(difference).__qualname__}")
        if not fits_counter(difference):
            raise UsageError(f"{difference} does not fit a signed 64-bit counter")

        def add_delta(value: Any) -> int:
            return add_to_counter(key, value, difference)

        return int(EtcdRegion.apply(self, key, add_delta, default=0, timeout=timeout)[0])

    def apply(
        self,
        key: Any,
        function: Callable[[Any], Any],
        *,
        default: Any = _MISSING,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Replace a value with `function(value)` atomically. Its expiration time is unchanged.

        Returns:
            The new value and its version.

        Raises:
            KeyNotFoundError: If the key is absent and there is no `default`.
            LockTimeoutError: If other writers kept changing the key until the timeout.
            OutcomeUnknownError: If the result may or may not have been stored.
        """
        check_level(consistency)
        end = self._application.gateway.end_of(timeout)
        for attempt in itertools.count():
            found = self._find(key, left(end))
            if found is None and default is _MISSING:
                raise KeyNotFoundError(key)
            began = time.monotonic()
            result = function(default if found is None else self._value_in(found))
            end += time.monotonic() - began
            version = 0 if found is None else int(found["mod_revision"])
            put = {
                "key": place_of(self._prefix, key),
                "value": coded(value_bytes(key, result, self._pickles)),
                "ignore_lease": found is not None,
            }
            try:
                answer = self._change(key, {"request_put": put}, version, None, left(end))
                return result, revision_of(answer)
            except VersionConflictError as error:
                pause(attempt)
                if not left(end):
                    raise LockTimeoutError(
                        f"cannot update {key!r}: other writers changed it during all {attempt + 1} "
                        f"attempts. {UNCHANGED}; retry with a longer timeout"
                    ) from error
        raise AssertionError("unreachable")

    # ---- more ----------------------------------------------------------------------------------

    def transaction(self, *, timeout: float | None = None) -> Any:
        """Start a strictly serializable transaction.

        Its commit raises LimitError beyond 128 keys read or 128 keys written, and
        OutcomeUnknownError if the reply is lost.
        """
        return EtcdTransaction(self, timeout)

    def transact(
        self,
        function: Callable[[Any], Result],
        *,
        retries: int = RETRIES,
        timeout: float | None = None,
    ) -> Result:
        """Call `function(transaction)` and commit, retrying on conflicts. See `transaction`."""

        def begin(region: EtcdRegion, timeout: float | None) -> EtcdTransaction:
            # The last attempt, too, has time for an answer.
            return EtcdTransaction(region, None if timeout is None else max(timeout, REQUEST_S))

        return transact(self, function, retries, timeout, begin)

    def wait(
        self,
        key: Any,
        *,
        newer_than: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Wait for a newer value, like `Region.wait`. The host's replica wakes the caller."""
        end = None if timeout is None else self._application.gateway.end_of(timeout)
        newer_than = self._present(key, newer_than, timeout)
        near = self._application.near(self._label, allow_pickle=self._pickles)
        return near.wait(
            key, newer_than=newer_than, timeout=end and left(end), consistency=consistency
        )

    async def wait_async(
        self,
        key: Any,
        *,
        newer_than: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """wait() for asyncio."""
        import asyncio  # here, so that whoever never awaits does not pay for it

        end = None if timeout is None else self._application.gateway.end_of(timeout)
        newer_than = await asyncio.to_thread(self._present, key, newer_than, timeout)
        near = await asyncio.to_thread(
            self._application.near, self._label, allow_pickle=self._pickles
        )
        return await near.wait_async(
            key, newer_than=newer_than, timeout=end and left(end), consistency=consistency
        )

    def _present(self, key: Any, newer_than: int | None, timeout: float | None) -> int:
        if newer_than is not None:
            return newer_than
        found = self._find(key, timeout)
        return 0 if found is None else int(found["mod_revision"])

    def lock(self, key: Any) -> Any:
        """Return the `EtcdLock` of a key, which all machines share. It is a lease."""
        return EtcdLock(self, key)

    def nodes_for(self, key: Any) -> list[int]:
        """Raise UsageError, because etcd stores the keys of this region."""
        raise UsageError(
            f"cannot list nodes for region {self._label!r}: its keys are stored in etcd, not on "
            f"the nodes of a cluster"
        )

    def __repr__(self) -> str:
        return f"<Region {self._label!r} of {redact(self._application.url)}, {self.consistency}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._application.region_again(self._label, self.consistency, self._pickles)
