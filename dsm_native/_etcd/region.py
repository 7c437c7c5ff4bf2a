"""Writes to regions that are stored in etcd. `near.py` adds reads from the host's replica.

Each write is one atomic request. A version is an etcd revision, which grows with every change in
that etcd.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any

from dsm_native._base.validation import check_level, check_lock_timeout, redact
from dsm_native._etcd.expiry import grant_lease, remove_overdue
from dsm_native._etcd.gateway import (
    REQUEST_S,
    UNCHANGED,
    CompactedError,
    GoneError,
    LostError,
    UnansweredError,
    seconds_left,
)
from dsm_native._etcd.keyspace import (
    OPERATIONS_MAX,
    VALUE_BYTES_MAX,
    check_version,
    delete_request,
    encode_key,
    encode_value,
    metadata_range,
    range_request,
    revision_of,
    to_base64,
    version_condition,
    versions_of,
)
from dsm_native._etcd.lock import EtcdLock, LockHold
from dsm_native._etcd.reader import EtcdReader
from dsm_native._etcd.transaction import EtcdTransaction
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Count, Duration
from dsm_native._native.regions.mapping_arguments import plain_amount
from dsm_native._native.regions.pending_writes import complete_pending, watch_reads
from dsm_native._native.regions.prefixes import Prefix
from dsm_native._store.regions.applying import compute_value
from dsm_native._store.regions.counters import add_to_counter, fits_counter
from dsm_native._store.regions.region import Key, Value
from dsm_native._store.regions.transaction import RETRIES, Result, pause, transact
from dsm_native.exceptions import (
    DSMError,
    KeyNotFoundError,
    LockTimeoutError,
    NotOwnerError,
    UnreachableError,
    UsageError,
    ValueTypeError,
    VersionConflictError,
)

_MISSING = object()


def _name_write_lane(timeout: Duration | None) -> str:
    """Separate the writes whose timeout includes the queue from a backlog that has no limit."""
    return "writes" if timeout is None else "timed writes"


class EtcdRegion(EtcdReader[Key, Value]):
    """A strong region in etcd. Created by `Application.region`.

    Every machine reads the latest completed write. Calls take milliseconds, and a value has at most
    1 MiB. If a reply is lost, a write finds out whether it was applied, and otherwise is sent
    again. It raises OutcomeUnknownError only at its timeout.
    """

    def _commit(self, request: dict[str, Any], timeout: Duration | None) -> dict[str, Any]:
        application = self._application
        commit = application._commit if self is application._locks else application._write
        return commit(request, timeout)

    async def _write_in_thread(self, *arguments: Any, **keywords: Any) -> int:
        with self._application._fences.get().share_with_calls():
            return await super()._write_in_thread(*arguments, **keywords)

    def _commit_unconditional(
        self, request: dict[str, Any], timeout: Duration | None = None
    ) -> dict[str, Any]:
        try:
            return self._commit(request, timeout)
        except UnreachableError as error:
            if isinstance(error.__cause__, LostError) and not error.__cause__.sent:
                raise
            raise UnansweredError(*error.args) from error

    def _change(
        self,
        key: Any,
        operation: dict[str, Any],
        if_version: Count | None,
        while_held: EtcdLock | None,
        timeout: Duration | None,
        unless_overdue: bool = False,
    ) -> int:
        """Apply a put or a deletion if the conditions hold, and return its revision.

        With `unless_overdue`, a value that has outlived its TTL is removed first.

        Raises:
            VersionConflictError: If `if_version` does not match.
            NotOwnerError: If the lock `while_held` was lost.
            KeyNotFoundError: If the key to delete is absent.
        """
        complete_pending(self._identity)
        etcd_key, gateway = encode_key(self._prefix, key), self._application._gateway
        deadline = gateway.deadline_after(timeout)
        conditions, reads = [], [{"request_range": metadata_range(etcd_key)}]
        if if_version is not None:
            if_version = check_version("if_version", if_version)
            conditions.append(version_condition(etcd_key, if_version))
        if while_held is not None:
            conditions.append(while_held._condition())
            reads.append(range_request(while_held._etcd_key))
        commit = self._commit if conditions else self._commit_unconditional
        if "request_delete_range" in operation:
            conditions.append({**version_condition(etcd_key, 0), "result": "GREATER"})
        request = {"compare": conditions, "success": [operation], "failure": reads}
        no_ttl = {"key": etcd_key, "target": "LEASE", "result": "EQUAL", "lease": "0"}
        first = {**request, "compare": [*conditions, no_ttl]} if unless_overdue else request
        reply = commit(first, timeout)
        if not reply.get("succeeded"):
            pairs = reply["responses"][0]["response_range"].get("kvs", ())
            has_ttl = any("lease" in pair for pair in pairs)
            removed = remove_overdue(gateway, pairs, seconds_left(deadline))
            if removed or (unless_overdue and has_ttl):
                reply = commit(request, seconds_left(deadline))
        self._application._observe(revision_of(reply), own=bool(reply.get("succeeded")))
        if reply.get("succeeded"):
            return revision_of(reply)
        found, *fences = versions_of(reply)
        if if_version in (None, found):
            if while_held is None or fences == [while_held.fence]:
                self._application._observe(revision_of(reply), own=True)
                raise KeyNotFoundError(key)
            raise NotOwnerError(
                f"cannot change {key!r}: {while_held!r} is no longer held. {UNCHANGED}; acquire "
                f"the lock again"
            )
        raise VersionConflictError(
            f"cannot change {key!r}: expected version {if_version}, found "
            + (f"version {found}" if found else "no object"),
            found,
        )

    def put(
        self,
        key: Key,
        value: Value,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        ttl: Duration | None = None,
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
            while_held: A lock that this thread must hold, also of another application.
            consistency: Validated only, because every write goes to etcd.

        Returns:
            The new version.

        Raises:
            VersionConflictError: If `if_version` does not match.
            NotOwnerError: If this thread has lost `while_held`, or any lock of this application.
            LimitError: If the value is larger than 1 MiB.
            OutcomeUnknownError: If etcd did not report the outcome before the timeout.
        """
        check_level(consistency)
        complete_pending(self._identity)
        deadline = self._application._gateway.deadline_after(timeout)
        etcd_key = encode_key(self._prefix, key)
        data = encode_value(key, value, self._allow_pickle)
        operation: dict[str, Any] = {"key": etcd_key, "value": to_base64(data)}
        gateway = self._application._gateway
        while True:
            if ttl is not None:
                operation["lease"] = grant_lease(gateway, etcd_key, ttl, deadline)
                timeout = seconds_left(deadline)
            put = {"request_put": operation}
            try:
                if if_version is not None or while_held is not None:
                    return self._change(key, put, if_version, while_held, timeout, bool(if_version))
                return revision_of(self._commit_unconditional({"success": [put]}, timeout))
            except GoneError:  # a short TTL has passed while a member did not reply
                if not seconds_left(deadline):
                    raise

    async def put_async(
        self,
        key: Key,
        value: Value,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        ttl: Duration | None = None,
        while_held: EtcdLock | None = None,
        consistency: str | None = None,
    ) -> None:
        """Store a value without blocking the event loop. It has the arguments and errors of `put`.

        The loop's thread must hold the lock `while_held`. A canceled write may still take effect.
        """
        await self._put_in_thread(
            key,
            value,
            timeout,
            lane=_name_write_lane(timeout),
            if_version=if_version,
            ttl=ttl,
            while_held=None if while_held is None else LockHold(while_held),
            consistency=consistency,
        )

    def __setitem__(self, key: Key, value: Value) -> None:
        self.put(key, value)

    def put_many(
        self,
        items: Mapping[Key, Value] | Iterable[tuple[Key, Value]],
        *,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> None:
        """Store many values, in atomic batches of up to 128 keys and 1 MiB.

        After an error, earlier batches remain stored, and so do the items before an invalid one.
        The error says how many keys were stored. A batch ends early if `items` uses this region.

        Args:
            items: A mapping, or an iterable of (key, value) pairs.
            timeout: Seconds to wait for etcd in each batch. Defaults to `lock_timeout`.
            consistency: Validated only, because every write goes to etcd.
        """
        check_level(consistency)
        complete_pending(self._identity)
        batch: dict[str, bytes] = {}
        size = stored = 0

        def flush() -> None:
            nonlocal batch, size, stored
            full, batch, size = batch, {}, 0  # never send it twice, even if the request fails
            self._put_batch(full, timeout)
            stored += len(full)

        try:
            try:
                for key, value in watch_reads(items, self._identity, flush):
                    etcd_key = encode_key(self._prefix, key)
                    data = encode_value(key, value, self._allow_pickle)
                    item_size = len(etcd_key) + len(data)
                    if len(batch) == OPERATIONS_MAX or size + item_size > VALUE_BYTES_MAX:
                        flush()
                    batch[etcd_key] = data
                    size += item_size
            finally:
                flush()
        except DSMError as error:
            error._in_batch(stored > 0)
            if stored:
                message, keys = str(error), f"first {stored} keys of put_many() were stored"
                partial = message.replace(UNCHANGED, f"Only the {keys}")
                error.args = (partial if UNCHANGED in message else f"{message}. The {keys}",)
            raise

    def _put_batch(self, batch: dict[str, bytes], timeout: Duration | None) -> None:
        if batch:
            puts = [
                {"request_put": {"key": etcd_key, "value": to_base64(data)}}
                for etcd_key, data in batch.items()
            ]
            self._commit_unconditional({"success": puts}, timeout)

    def delete(
        self,
        key: Any,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        while_held: EtcdLock | None = None,
        consistency: str | None = None,
    ) -> int:
        """Remove a key. The arguments have the same meaning as for `put`.

        Returns:
            The version of the deletion.

        Raises:
            KeyNotFoundError: If the key is absent, or its value has expired.
        """
        check_level(consistency)
        request = delete_request(encode_key(self._prefix, key))
        return self._change(key, request, if_version, while_held, timeout, unless_overdue=True)

    async def delete_async(
        self,
        key: Any,
        *,
        if_version: Count | None = None,
        timeout: Duration | None = None,
        while_held: EtcdLock | None = None,
        consistency: str | None = None,
    ) -> int:
        """Remove a key like `delete`, without blocking the event loop. See `Region.delete_async`.

        The loop's thread must hold the lock `while_held`.
        """
        hold: Any = None if while_held is None else LockHold(while_held)
        delete = partial(self.delete, key, if_version=if_version, while_held=hold)
        lane = _name_write_lane(timeout)
        return await self._write_in_thread(key, delete, timeout, consistency, lane)

    def __delitem__(self, key: Any) -> None:
        self.delete(key)

    def clear(self, *, prefix: Prefix | None = None) -> None:
        """Remove all keys atomically, or the keys with a prefix one at a time."""
        if prefix is not None:
            super().clear(prefix=prefix)
            return
        self._commit_unconditional({"success": [{"request_delete_range": self._key_range()}]})

    def add(
        self,
        key: Any,
        delta: Count = 1,
        *,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> int:
        """Add to a counter atomically, like `Region.add`. A missing key starts at 0.

        One key sustains a few hundred additions per second from all clients together. For higher
        rates, count locally and add the sum periodically.

        Returns:
            The new value.
        """
        delta = plain_amount(delta)
        check_level(consistency)
        if type(delta) is not int:
            raise ValueTypeError(f"cannot add a {type(delta).__qualname__} to {key!r}; pass an int")
        if not fits_counter(delta):
            raise UsageError(
                f"cannot add {delta} to {key!r}: it does not fit a signed 64-bit counter"
            )

        def add_delta(value: Any) -> int:
            return add_to_counter(key, value, delta)

        counters: EtcdRegion[Any, Any] = self
        return int(EtcdRegion.apply(counters, key, add_delta, default=0, timeout=timeout)[0])

    def apply(
        self,
        key: Any,
        function: Callable[[Value], Value],
        *,
        default: Any = _MISSING,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Value, int]:
        """Replace a value with `function(value)` atomically. Its expiration time is unchanged.

        Returns:
            The new value and its version.

        Raises:
            KeyNotFoundError: If the key is absent and there is no `default`.
            UsageError: If the function returns None for a mutable value. Nothing is changed.
            LockTimeoutError: If other writers kept changing the key until the timeout.
            OutcomeUnknownError: If etcd did not report the outcome before the timeout.
        """
        check_level(consistency)
        deadline = self._application._gateway.deadline_after(timeout)
        for attempt in itertools.count():
            found = self._find(key, seconds_left(deadline))
            if found is None and default is _MISSING:
                raise KeyNotFoundError(key)
            started_at = time.monotonic()
            value = default if found is None else self._decode_value(found)
            result = compute_value(function, key, value)
            deadline += time.monotonic() - started_at
            version = 0 if found is None else int(found["mod_revision"])
            put = {
                "key": encode_key(self._prefix, key),
                "value": to_base64(encode_value(key, result, self._allow_pickle)),
                "ignore_lease": found is not None,
            }
            try:
                return result, self._change(
                    key, {"request_put": put}, version, None, seconds_left(deadline)
                )
            except VersionConflictError as error:
                pause(attempt)
                if not seconds_left(deadline):
                    raise LockTimeoutError(
                        f"cannot update {key!r}: other writers changed it during all {attempt + 1} "
                        f"attempts. {UNCHANGED}; retry with a longer timeout"
                    ) from error
        raise AssertionError("unreachable")

    # ---- transactions, waits and locks ---------------------------------------------------------

    def transaction(self, *, timeout: Duration | None = None) -> Any:
        """Start a strictly serializable transaction.

        Its commit raises LimitError beyond 128 keys read or 128 keys written, and
        OutcomeUnknownError if etcd does not report the outcome before the timeout.
        """
        return EtcdTransaction(self, timeout)

    def transact(
        self,
        function: Callable[[Any], Result],
        *,
        retries: Count = RETRIES,
        timeout: Duration | None = None,
    ) -> Result:
        """Call `function(transaction)` and commit, retrying on conflicts. See `transaction`."""

        def begin(region: EtcdRegion, timeout: float | None) -> EtcdTransaction:
            # The last attempt also needs time for its reply.
            return EtcdTransaction(region, None if timeout is None else max(timeout, REQUEST_S))

        return transact(self, function, retries, timeout, begin)

    def wait(
        self,
        key: Any,
        *,
        newer_than: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Wait for a newer value, like `Region.wait`. The host's replica wakes the caller."""
        deadline = None if timeout is None else self._application._gateway.deadline_after(timeout)
        newer_than = self._version_to_exceed(key, newer_than, timeout)
        replica = self._application._open_replica(
            self._region_name, allow_pickle=self._allow_pickle
        )
        return replica.wait(
            key,
            newer_than=newer_than,
            timeout=deadline and seconds_left(deadline),
            consistency=consistency,
        )

    async def wait_async(
        self,
        key: Any,
        *,
        newer_than: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Wait for a newer value like `wait`, without blocking the event loop."""
        deadline = None if timeout is None else self._application._gateway.deadline_after(timeout)
        threads, open_replica = self._get_threads(), self._application._open_replica

        def read() -> Awaitable[Any]:
            limit = deadline and max(seconds_left(deadline), REQUEST_S)
            return threads.submit(
                lambda _: self._version_to_exceed(key, newer_than, timeout), limit, is_strict=False
            )

        if newer_than is None:
            base: Count = await self._read_start_version(key, read)
        else:
            base = newer_than
            with contextlib.suppress(UnreachableError):  # the host's replica can still answer
                await threads.submit(
                    lambda _: self._find(key, 0, keys_only=True),  # removes an overdue value
                    REQUEST_S,
                    lane="single attempts",
                    is_strict=False,
                )
        replica = await threads.submit(
            lambda _: open_replica(self._region_name, allow_pickle=self._allow_pickle),
            math.inf,
            lane=(self._region_name, "open"),
        )
        return await replica.wait_async(
            key,
            newer_than=base,
            timeout=deadline and seconds_left(deadline),
            consistency=consistency,
        )

    async def _read_start_version(self, key: Any, read: Callable[[], Awaitable[int]]) -> int:
        """Return the version that `read` finds, without the later writes of this process."""
        starts, etcd_key = self._application._wait_starts, encode_key(self._prefix, key)
        with starts.track(etcd_key) as revisions:
            version = await read()
        if not revisions or 0 < version <= revisions[0]:
            return version
        try:
            return await self._get_threads().run(
                lambda _: starts.read_version(etcd_key, revisions[0])
            )
        except CompactedError:
            return version and revisions[0]

    def _version_to_exceed(
        self, key: Any, newer_than: Count | None, timeout: Duration | None
    ) -> Count:
        if newer_than is not None:
            with contextlib.suppress(UnreachableError):  # the host's replica can still answer
                self._find(key, 0, keys_only=True)  # removes an overdue value
            return newer_than
        if timeout is not None:  # a short wait must not report a healthy etcd as unreachable
            timeout = max(check_lock_timeout(timeout, "timeout"), REQUEST_S)
        found = self._find(key, timeout)
        return 0 if found is None else int(found["mod_revision"])

    def lock(self, key: Key) -> EtcdLock:  # type: ignore[override]
        """Return the `EtcdLock` of a key, which all machines share. It is a lease."""
        return EtcdLock(self, key)

    def nodes_for(self, key: Any) -> list[int]:
        """Raise UsageError, because etcd stores the keys of this region."""
        raise UsageError(
            f"cannot list nodes for region {self._region_name!r}: its keys are stored in etcd, "
            f"not on the nodes of a cluster"
        )

    def __repr__(self) -> str:
        return (
            f"<Region {self._region_name!r} of {redact(self._application.url)}, {self.consistency}>"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return self._application._reduce_region(
            self._region_name, self.consistency, self._allow_pickle
        )
