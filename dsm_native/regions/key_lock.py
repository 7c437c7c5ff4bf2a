"""Per-key locks, which use no memory while they are free.

A held lock is an object in an internal region that records the holder's pid, start time and thread.
Acquiring and releasing are conditional writes, and waiting is a wait for that object. The lock is
therefore replicated like any object. A waiter that finds the holder's process dead takes the lock
over and reports that in `owner_died`.
"""

from __future__ import annotations

import contextlib
import math
import os
import struct
import threading
import time
from typing import TYPE_CHECKING, Any

from dsm_native._base.aliases.names import public
from dsm_native._base.deadline import SLICE_S, deadline_after
from dsm_native._base.validation import OWN_REGIONS, check_lock_timeout
from dsm_native._native.completion import Taken
from dsm_native._native.parsing import Duration, optional_timeout, parse_seconds
from dsm_native._native.sync import give_by, take_by
from dsm_native._native.waiting import (
    Awaited,
    process_alive,
    process_self,
    process_state,
    wait_version,
)
from dsm_native._typing import defer_imports
from dsm_native.exceptions import (
    DSMError,
    ForkedError,
    KeyNotFoundError,
    LockTimeoutError,
    NotOwnerError,
    UsageError,
    VersionConflictError,
)
from dsm_native.regions.hidden import cached_region, versioned
from dsm_native.regions.holders import watch_holder
from dsm_native.regions.shared_wait import wait_version_async

if TYPE_CHECKING:
    from dsm_native._native.region import RegionCore
    from dsm_native.regions.region import Region
else:
    defer_imports(globals(), "Region")

_REGION = OWN_REGIONS + "locks"
_HOLDER = struct.Struct("<IQQ")  # pid, start in clock ticks, thread


def _describe_holder(holder: bytes) -> str:
    pid, start, thread = _HOLDER.unpack(holder)
    state = process_state(pid, start)
    text = f"pid {pid}, thread {thread}, state {state}"
    return text + f" (stopped; continue it with `kill -CONT {pid}`)" * (state in "Tt")


def held_locks(region: Region, limit: int) -> list[tuple[str, Any, tuple[int, str], int]]:
    """List up to `limit` held key locks of all regions in the cluster.

    Each entry is (region name, key, (pid, process state), index that its waiters await).
    """
    names = region._handle.region_names()
    held: list[tuple[str, Any, tuple[int, str], int]] = []
    if _REGION not in names:
        return held
    locks = cached_region(region._handle, _REGION)
    for index, key in locks:
        holder = locks.get((index, key))
        if holder is None:
            continue
        pid, start, _thread = _HOLDER.unpack(holder)
        if process_alive(pid, start):
            awaited = Awaited(locks, (index, key)).index
            held.append((names[index], key, (pid, process_state(pid, start)), awaited))
            if len(held) == limit:
                break
    return held


def limit_of(blocking: bool, timeout: Duration) -> float:
    """Convert the arguments of `threading.Lock.acquire` to a time limit in seconds."""
    if type(timeout) is not int:
        timeout = parse_seconds("timeout", timeout)
    if not blocking and timeout != -1:
        raise UsageError("cannot use a timeout with blocking=False; omit one of them")
    if timeout != -1 and not timeout >= 0:
        raise UsageError(f"timeout must be -1 or a non-negative number of seconds, not {timeout!r}")
    return 0.0 if not blocking else math.inf if timeout == -1 else timeout


@public
class KeyLock(Taken):
    """The lock of one key, with the interface of `threading.Lock`. Created by `Region.lock`.

    It excludes other holders of the same lock in any process. Reads, writes and transactions on the
    key continue. The lock belongs to one thread and is not reentrant. Waiters are woken without
    polling, and Ctrl-C or closing the cluster ends a wait. An unpickled handle refers to the same
    lock.

    Attributes:
        owner_died: The pid of the previous holder if it exited without releasing, or else None.
    """

    owner_died: int | None

    def __init__(self, region: Region, key: Any) -> None:
        self._region = region
        self._key = key
        # By thread: pid and version. The next thread may acquire before a release has returned.
        self._held: dict[int, tuple[int, int]] = {}
        self.owner_died = None

    def acquire(self, blocking: bool = True, timeout: Duration = -1) -> bool:
        """Acquire the lock. The GIL is released while waiting.

        Args:
            blocking: Whether to wait if the lock is held.
            timeout: Seconds to wait, or -1 for no limit.

        Returns:
            True if the lock was acquired.

        Raises:
            UsageError: If this thread already holds the lock, or an argument is invalid.
        """
        return self._acquire(time.monotonic() + limit_of(blocking, timeout)) is None

    async def acquire_async(self, timeout: Duration | None = None) -> bool:
        """Acquire the lock without blocking the event loop.

        The loop's thread becomes the owner, but the loop's tasks still exclude each other.

        Args:
            timeout: Seconds to wait. Defaults to no limit.

        Returns:
            True if the lock was acquired.
        """
        timeout = optional_timeout(timeout)
        locks, name = (
            cached_region(self._region._handle, _REGION),
            (self._region._number, self._key),
        )
        deadline = deadline_after(timeout)
        while self._acquire(0.0, among_tasks=True) is not None:
            remaining, (_, version) = deadline - time.monotonic(), versioned(locks, name)
            if remaining <= 0:
                return False
            if version:
                with Awaited(locks, name):
                    await wait_version_async(locks, name, version, min(remaining, SLICE_S))
        return True

    async def __aenter__(self) -> KeyLock:
        await self.acquire_async()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.release()

    def _acquire(self, deadline: float, among_tasks: bool = False) -> bytes | None:
        """Acquire the lock and return None, or return its holder's record after the deadline."""
        locks, name = (
            cached_region(self._region._handle, _REGION),
            (self._region._number, self._key),
        )
        thread = threading.get_ident()
        own_record = _HOLDER.pack(*process_self(), thread)
        while True:
            holder, version = versioned(locks, name)
            if holder == own_record and not among_tasks:
                raise UsageError(
                    f"cannot acquire the lock of {self._key!r}: this thread already holds it, and "
                    "it is not reentrant"
                )
            dead_pid = None
            if holder is not None:
                pid, start, _thread = _HOLDER.unpack(holder)
                if process_alive(pid, start):
                    remaining = deadline - time.monotonic()
                    if remaining <= 0:
                        return bytes(holder)
                    watch_holder(locks._handle, pid)
                    with Awaited(locks, name):
                        wait_version(locks, name, version, min(remaining, SLICE_S), True)
                    continue
                dead_pid = pid
            try:
                taken = locks.put(name, own_record, if_version=version)
                self._held[thread] = (os.getpid(), taken)
                self.owner_died = dead_pid
                take_by(self._region._handle, dead_pid is not None, "key", *name)
                return None
            except VersionConflictError:
                continue
            except BaseException:
                self._undo_acquire(locks, name, own_record)
                raise

    def _undo_acquire(self, locks: RegionCore, name: Any, own_record: bytes) -> None:
        # After an interrupt that follows the put, no caller would ever release the lock.
        self._held.pop(threading.get_ident(), None)
        with contextlib.suppress(DSMError):
            holder, version = versioned(locks, name)
            if holder == own_record:
                locks.delete(name, if_version=version)

    def release(self) -> None:
        """Release the lock and wake its waiters.

        Raises:
            NotOwnerError: If this thread does not hold the lock through this handle.
            ForkedError: If the parent of this process holds it.
        """
        thread = threading.get_ident()
        held = self._held.get(thread)
        if held is None:
            raise NotOwnerError(
                f"cannot release the lock of {self._key!r}: it is not held through this handle by "
                f"thread {thread}; its holders are {[*self._held] or 'none'}"
            )
        if held[0] != os.getpid():
            raise ForkedError(
                f"cannot release the lock of {self._key!r} in a forked child: it is held by the "
                f"parent process {held[0]}"
            )
        locks = cached_region(self._region._handle, _REGION)
        try:
            give_by(self._region._handle, "key", self._region._number, self._key)
        finally:
            self._release(locks, thread, held[1])

    def _release(self, locks: RegionCore, thread: int, version: int) -> None:
        try:
            locks.delete((self._region._number, self._key), if_version=version)
            del self._held[thread]
        except (VersionConflictError, KeyNotFoundError) as error:
            del self._held[thread]
            raise DSMError(
                f"cannot release the lock of {self._key!r}: its record was changed while it was "
                "held, so another process may hold it"
            ) from error

    def locked(self) -> bool:
        """Return whether a live process holds the lock."""
        locks = cached_region(self._region._handle, _REGION)
        holder, _version = versioned(locks, (self._region._number, self._key))
        if holder is None:
            return False
        pid, start, _thread = _HOLDER.unpack(holder)
        return process_alive(pid, start)

    def acquire_within(self, timeout: Duration) -> None:
        """Acquire the lock, or raise an exception that names its holder.

        Args:
            timeout: Seconds to wait.

        Raises:
            LockTimeoutError: If the lock is still held after the timeout.
        """
        timeout = check_lock_timeout(timeout, "timeout")
        holder = self._acquire(time.monotonic() + timeout)
        if holder is not None:
            raise LockTimeoutError(
                f"cannot acquire the lock of {self._key!r} within {timeout} s: it is held by "
                f"{_describe_holder(holder)}"
            )

    def __repr__(self) -> str:
        return f"<KeyLock of {self._key!r} in region {self._region.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return KeyLock, (self._region, self._key)
