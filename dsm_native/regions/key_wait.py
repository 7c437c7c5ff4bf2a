"""Waiting for a change of one key, blocking or in asyncio.

Who changes the key's stripe wakes who waits for it (csrc/stripe/change_notify.h). All waits are
sliced to 50 ms, after which the key is looked at in any case. Those in asyncio share a few threads
(shared_wait.py).
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import check_lock_timeout
from dsm_native._native.parsing import optional_timeout, parse_count
from dsm_native._native.waiting import version_of, wait_version
from dsm_native.exceptions import KeyNotFoundError, UsageError, WaitTimeoutError
from dsm_native.regions.shared_wait import wait_version_async

if TYPE_CHECKING:
    from dsm_native.regions.region import Region


def _start(region: Region, key: Any, newer_than: int | None, timeout: float | None) -> int:
    if timeout is not None:
        check_lock_timeout(timeout, "timeout")
    if newer_than is None:
        return version_of(region, key)
    if not 0 <= (newer_than := parse_count("newer_than", newer_than)) < 1 << 44:
        raise UsageError(f"newer_than must be a version, or 0, not {newer_than!r}")
    return newer_than


def _outcome(region: Region, key: Any, newer_than: int) -> tuple[Any, int] | None:
    """What a wait returns; None if it must go on, since the key came and went, or has expired."""
    try:
        return region.get_versioned(key)
    except KeyNotFoundError:
        return (None, 0) if newer_than else None


def _late(region: Region, key: Any, newer_than: int, timeout: float | None) -> WaitTimeoutError:
    return WaitTimeoutError(
        f"{key!r} of region {region.name!r} had no version above {newer_than} within {timeout} s"
    )


def wait_for(
    region: Region, key: Any, newer_than: int | None, timeout: float | None
) -> tuple[Any, int]:
    """See Region.wait."""
    timeout = optional_timeout(timeout)
    base = version = _start(region, key, newer_than, timeout)
    end = math.inf if timeout is None else time.monotonic() + timeout
    while True:
        newer = wait_version(region, key, version, max(0.0, end - time.monotonic()))
        if newer is None:
            raise _late(region, key, base, timeout)
        found, version = _outcome(region, key, base), newer
        if found is not None:
            return found


async def wait_for_async(
    region: Region, key: Any, newer_than: int | None, timeout: float | None
) -> tuple[Any, int]:
    """See Region.wait_async."""
    timeout = optional_timeout(timeout)
    base = version = _start(region, key, newer_than, timeout)
    end = math.inf if timeout is None else time.monotonic() + timeout
    while True:
        newer = await wait_version_async(region, key, version, end - time.monotonic())
        if newer is None:
            raise _late(region, key, base, timeout)
        found, version = _outcome(region, key, base), newer
        if found is not None:
            return found
