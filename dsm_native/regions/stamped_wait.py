"""Waiting for a change where the version of an object is not that of the copy which one reads.

Copies follow others by ordinary puts, which wake who waits for the key (key_wait.py); but the
version that counts is the one that comes with the value.
"""

from __future__ import annotations

import math
import time
from contextvars import copy_context
from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import check_lock_timeout
from dsm_native._native.parsing import optional_timeout, parse_count
from dsm_native._native.replica_reader import note_shown, shown
from dsm_native._native.waiting import version_of, wait_version
from dsm_native.exceptions import KeyNotFoundError, ReplicaBehindError, UsageError, WaitTimeoutError
from dsm_native.regions.region import Region
from dsm_native.regions.shared_wait import SLICE_S, wait_version_async

LOOK_S = 1.0  # in a loop, where the key is there: what changes it wakes us
Found = tuple[Any, int, Any]


class StampedWait(Region):
    """The waits of regions whose values end with their version."""

    __slots__ = ()

    # Brought by each kind: whether the copy has the write with that version; where the copy is.
    if TYPE_CHECKING:

        def has_applied(self, stamp: int) -> bool: ...
        @property
        def _place(self) -> str: ...

    def _merged(self, key: Any, level: str | None) -> Found:
        """Value, version, and what tells the value from others of that version."""
        unshown = copy_context()
        value, version = unshown.run(self.get_versioned, key, consistency=level)
        return value, version, value if type(value) is int else None

    def _await_copy(self, level: str | None, seconds: float | None) -> None:
        """What a read at that level would wait for; ReplicaBehindError after so many seconds."""

    def _look(self, key: Any, base: int, level: str | None, end: float) -> tuple[int, Found | None]:
        """The copy's own version of the object, then what there is; None if it has not come yet."""
        try:
            left = None if end == math.inf else max(end - time.monotonic(), SLICE_S)
            self._await_copy(level, left)
        except ReplicaBehindError as error:
            if end == math.inf:
                raise
            raise WaitTimeoutError(str(error)) from error
        local = version_of(self, key)
        applied = base > 0 and self.has_applied(base)  # first: it may come after the read
        try:
            return local, self._merged(key, level)
        except KeyNotFoundError:
            return local, (None, 0, None) if applied else None

    def _is_news(self, key: Any, base: int, found: Found) -> bool:
        _, version, parts = found
        version_shown, parts_shown = shown.get().get((self.index, key), (0, None))
        note_shown(self, key, version, parts)
        return not 0 < version <= base or (version_shown == base and parts != parts_shown)

    def _base(self, key: Any, newer_than: int | None, level: str | None, end: float) -> int:
        if newer_than is None:
            _, version, parts = self._look(key, 0, level, end)[1] or (None, 0, None)
            note_shown(self, key, version, parts)
            return version
        if not 0 <= (newer_than := parse_count("newer_than", newer_than)) < 1 << 64:
            raise UsageError(f"newer_than must be a version, or 0, not {newer_than!r}")
        return newer_than

    def _late(self, key: Any, base: int, timeout: float | None) -> WaitTimeoutError:
        return WaitTimeoutError(
            f"{key!r} of region {self.name!r} had no version above {base} {self._place} within "
            f"{timeout} s"
        )

    def wait(
        self,
        key: Any,
        *,
        newer_than: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """As in a strong region: until the home's copy has a version above `newer_than`."""
        timeout = optional_timeout(timeout)
        if timeout is not None:
            check_lock_timeout(timeout, "timeout")
        end = math.inf if timeout is None else time.monotonic() + timeout
        base = self._base(key, newer_than, consistency, end)
        while True:
            local, found = self._look(key, base, consistency, end)
            if found is not None and self._is_news(key, base, found):
                return found[:2]
            left = end - time.monotonic()
            if left <= 0:
                raise self._late(key, base, timeout)
            wait_version(self, key, local, min(SLICE_S, left), True)

    async def wait_async(
        self,
        key: Any,
        *,
        newer_than: int | None = None,
        timeout: float | None = None,
        consistency: str | None = None,
    ) -> tuple[Any, int]:
        """wait() for asyncio. A thread of the loop's executor looks, and none sleeps there."""
        import asyncio  # here, so that whoever never awaits does not pay for it

        timeout = optional_timeout(timeout)
        end = math.inf if timeout is None else time.monotonic() + timeout
        try:
            self._await_copy(consistency, 0)
        except ReplicaBehindError:  # not in the loop
            await asyncio.to_thread(self._look, key, 0, consistency, end)
        base = self._base(key, newer_than, consistency, end)
        while True:
            local, found = await asyncio.to_thread(self._look, key, base, consistency, end)
            if found is not None and self._is_news(key, base, found):
                return found[:2]
            left = end - time.monotonic()
            if left <= 0:
                raise self._late(key, base, timeout)
            await wait_version_async(self, key, local, min(LOOK_S if local else SLICE_S, left))
