"""Waits for a key to change, in a thread or in asyncio.

A writer wakes the waiters of the key's stripe (csrc/stripe/change_notify.h). Threads also check the
key every 50 ms. Tasks and greenlets wait through their loop's listener. Replicated regions use the
same checks and errors, but compare timestamps (timestamp_wait.py).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dsm_native._base.awaiting import wait_version_async
from dsm_native._base.deadline import deadline_after
from dsm_native._base.validation import check_lock_timeout
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Count, Duration, optional_timeout, parse_count
from dsm_native._native.waiting import version_of, wait_version
from dsm_native.exceptions import KeyNotFoundError, UsageError, WaitTimeoutError

if TYPE_CHECKING:
    from dsm_native._store.regions.region import Region


def wait_deadline(timeout: float | None) -> float:
    """Validate the timeout of a wait and return its deadline."""
    if timeout is not None:
        check_lock_timeout(timeout, "timeout")
    return deadline_after(timeout)


def check_newer_than(version: Any, bits: int) -> int:
    """Return `newer_than` if it fits a version of that width, or raise UsageError."""
    if not 0 <= (number := parse_count("newer_than", version)) < 1 << bits:
        raise UsageError(f"newer_than must be a version or 0, not {number!r}")
    return number


def timeout_error(
    region: Region, key: Any, base: int, timeout: float | None, location: str = ""
) -> WaitTimeoutError:
    """Return the error for a wait that timed out. `location` names the replica, if any."""
    return WaitTimeoutError(
        f"the wait for {key!r} in region {region.name!r} timed out: it had no version above "
        f"{base}{location and ' '}{location} within {timeout} s"
    )


def _base_version(region: Region, key: Any, newer_than: Count | None) -> int:
    return version_of(region, key) if newer_than is None else check_newer_than(newer_than, 44)


def _read_result(region: Region, key: Any, newer_than: int) -> tuple[Any, int] | None:
    """Return the wait's result, or None if the key appeared and was removed or has expired."""
    try:
        return region.get_versioned(key)
    except KeyNotFoundError:
        return (None, 0) if newer_than else None


def wait_for(
    region: Region, key: Any, newer_than: Count | None, timeout: Duration | None
) -> tuple[Any, int]:
    """See Region.wait."""
    timeout = optional_timeout(timeout)
    deadline = wait_deadline(timeout)
    base = version = _base_version(region, key, newer_than)
    while True:
        newer = wait_version(region, key, version, max(0.0, deadline - time.monotonic()))
        if newer is None:
            raise timeout_error(region, key, base, timeout)
        result, version = _read_result(region, key, base), newer
        if result is not None:
            return result


async def wait_for_async(
    region: Region, key: Any, newer_than: Count | None, timeout: Duration | None
) -> tuple[Any, int]:
    """See Region.wait_async."""
    timeout = optional_timeout(timeout)
    deadline = wait_deadline(timeout)
    base = version = _base_version(region, key, newer_than)
    while True:
        newer = await wait_version_async(region, key, version, deadline - time.monotonic())
        if newer is None:
            raise timeout_error(region, key, base, timeout)
        try:
            return await region._get_versioned_async(key)
        except KeyNotFoundError:
            if base:
                return None, 0
        version = newer
