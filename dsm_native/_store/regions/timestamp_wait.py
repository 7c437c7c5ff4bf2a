"""Waits for a key to change in a replicated region, where versions are timestamps.

A replica applies changes with ordinary puts, which wake the key's waiters (key_wait.py). The local
version of such a put only triggers a check. The result depends on the timestamp in the value.
"""

from __future__ import annotations

import math
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, cast

from dsm_native._base.deadline import SLICE_S, deadline_after
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Count, Duration, optional_timeout
from dsm_native._native.primitives.event_loops import TaskWait
from dsm_native._native.primitives.listener import KeyWatch
from dsm_native._native.regions.reader import RegionReader
from dsm_native._native.replication.replica_reader import note_shown, shown
from dsm_native._native.waiting import version_of, wait_version
from dsm_native._store.regions.key_wait import check_newer_than, timeout_error, wait_deadline
from dsm_native._store.regions.region import Region
from dsm_native.exceptions import DSMError, KeyNotFoundError, ReplicaBehindError, WaitTimeoutError

REPLICA_POLL_S = 1.0  # how often one waiting task of a loop checks that the replica keeps up
Found = tuple[Any, int, Any]


class StampedWait(Region):
    """The `wait` methods of regions that store a timestamp with each value."""

    __slots__ = ()

    # Each kind reports whether its replica has applied a write, and where the replica is.
    if TYPE_CHECKING:

        def _try_prepare_read(self, key: Any, consistency: str | None) -> bool: ...
        def _has_applied(self, stamp: int) -> bool: ...
        @property
        def _place(self) -> str: ...

    def _merged(self, key: Any, level: str | None) -> Found:
        """Return the value, its version, and data that distinguishes values of one version."""
        context = copy_context()
        value, version = context.run(self.get_versioned, key, consistency=level)
        return value, version, value if type(value) is int else None

    def _merge_prepared(self, key: Any) -> Found:
        """Read like `_merged` without waiting, after `_try_prepare_read` has succeeded."""
        value, version = RegionReader.get_versioned(cast("RegionReader", self), key)
        return value, version, value if type(value) is int else None

    def _await_copy(self, level: str | None, seconds: float | None) -> None:
        """Wait as a read at that level would, or raise ReplicaBehindError after `seconds`."""

    def _poll(
        self, key: Any, base: int, level: str | None, deadline: float
    ) -> tuple[int, Found | None]:
        """Return the local version and the key's state, which is None if `base` has not arrived."""
        try:
            remaining = None if deadline == math.inf else max(deadline - time.monotonic(), SLICE_S)
            self._await_copy(level, remaining)
        except ReplicaBehindError as error:
            if deadline == math.inf:
                raise
            raise WaitTimeoutError(str(error)) from error
        local = version_of(self, key)
        applied = base > 0 and self._has_applied(base)  # the write may follow the read
        try:
            return local, self._merged(key, level)
        except KeyNotFoundError:
            return local, (None, 0, None) if applied else None

    async def _poll_async(
        self, key: Any, base: int, level: str | None, deadline: float
    ) -> tuple[int, Found | None]:
        """Poll like `_poll`, in a thread if the replica is not ready."""
        if self._try_prepare_read(key, level):
            local, applied = version_of(self, key), base > 0 and self._has_applied(base)
            if self._try_prepare_read(key, level):  # a repair may have started meanwhile
                try:
                    return local, self._merge_prepared(key)
                except KeyNotFoundError:
                    return local, (None, 0, None) if applied else None
        # In the queue, the call times out as `_poll` would.
        lane, limit = self._name_lane(level), None
        error: type[DSMError] | None = None if lane is None else ReplicaBehindError
        if lane is not None and deadline != math.inf:
            limit, error = max(deadline - time.monotonic(), SLICE_S), WaitTimeoutError
        return await self._get_threads().submit(
            lambda _: self._poll(key, base, level, deadline),
            limit,
            lane=lane,
            is_strict=False,
            error=error,
        )

    async def _read_base(self, key: Any, level: str | None, deadline: float) -> Found | None:
        """Return the state of the key at the start of `wait_async`."""
        return (await self._poll_async(key, 0, level, deadline))[1]

    def _is_change(self, key: Any, base: int, found: Found) -> bool:
        _, version, parts = found
        version_shown, parts_shown = shown.get().get((self._index, key), (0, None))
        note_shown(self, key, version, parts)
        return not 0 < version <= base or (version_shown == base and parts != parts_shown)

    def _base_version(
        self, key: Any, newer_than: Count | None, level: str | None, deadline: float
    ) -> int:
        if newer_than is None:
            _, version, parts = self._poll(key, 0, level, deadline)[1] or (None, 0, None)
            note_shown(self, key, version, parts)
            return version
        return check_newer_than(newer_than, 64)

    def wait(
        self,
        key: Any,
        *,
        newer_than: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Wait until the local replica has a newer version of a key.

        Args:
            key: The key to watch.
            newer_than: The version to exceed. Defaults to the current one.
            timeout: Seconds to wait. Defaults to no limit.
            consistency: Overrides the region's level for this call.

        Returns:
            The value and its version, or `(None, 0)` if the key was deleted.

        Raises:
            WaitTimeoutError: If the timeout expires.
        """
        timeout = optional_timeout(timeout)
        deadline = wait_deadline(timeout)
        base = self._base_version(key, newer_than, consistency, deadline)
        while True:
            local, found = self._poll(key, base, consistency, deadline)
            if found is not None and self._is_change(key, base, found):
                return found[:2]
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                raise timeout_error(self, key, base, timeout, self._place)
            wait_version(self, key, local, min(SLICE_S, remaining), True)

    async def wait_async(
        self,
        key: Any,
        *,
        newer_than: Count | None = None,
        timeout: Duration | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """Wait for a change like `wait`, without blocking the event loop.

        Only a read that must wait for other nodes occupies a thread.
        """
        import asyncio  # imported on demand

        timeout = optional_timeout(timeout)
        deadline = deadline_after(timeout)
        if newer_than is None:
            found = await self._read_base(key, consistency, deadline)
            _, base, parts = found or (None, 0, None)
            note_shown(self, key, base, parts)
        else:
            base = check_newer_than(newer_than, 64)
        await asyncio.sleep(0)  # a key that keeps changing must not starve other tasks
        with TaskWait(KeyWatch(self, key), ("replica", self._index, consistency)) as wait:
            while True:
                local, found = await self._poll_async(key, base, consistency, deadline)
                if found is not None and self._is_change(key, base, found):
                    return found[:2]
                if time.monotonic() >= deadline:
                    raise timeout_error(self, key, base, timeout, self._place)
                # A deletion can arrive without changing an absent key.
                unseen = base > 0 and local == 0
                end = min(deadline, time.monotonic() + SLICE_S) if unseen else deadline
                await self._await_local_change(wait, key, local, end)

    async def _await_local_change(self, wait: TaskWait, key: Any, local: int, end: float) -> None:
        """Sleep while the key has that local version. The first waiter also polls the replica."""
        while True:
            wait.arm_out_of_turn()
            left = end - time.monotonic()
            if left <= 0 or version_of(self, key) != local:
                return
            await wait.sleep(min(left, REPLICA_POLL_S) if wait.is_first() else left)
            if wait.is_first():
                return
