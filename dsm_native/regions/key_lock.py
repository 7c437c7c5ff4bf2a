"""The lock of one address: as many as there are keys, each made when it is first taken.

Who holds the lock of a key has an object in a region of the package's own that says so: process,
start time, thread. Taking and passing on are conditional puts, waiting is a wait for that object.
So a lock costs nothing while nobody has it, is replicated like any object, and a holder that was
killed is told by its process: the next one takes the lock over, and can see that.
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
from dsm_native._base.validation import OWN_REGIONS, check_lock_timeout
from dsm_native._native.completion import Taken
from dsm_native._native.parsing import optional_timeout, parse_seconds
from dsm_native._native.sync import give_by, take_by
from dsm_native._native.waiting import (
    Awaited,
    process_alive,
    process_self,
    process_state,
    wait_version,
)
from dsm_native.exceptions import (
    DSMError,
    ForkedError,
    KeyNotFoundError,
    LockTimeoutError,
    NotOwnerError,
    UsageError,
    VersionConflictError,
)
from dsm_native.regions.hidden import kept_region, versioned
from dsm_native.regions.holders import watch_holder
from dsm_native.regions.shared_wait import wait_version_async

if TYPE_CHECKING:
    from dsm_native._native.region import RegionCore
    from dsm_native.regions.region import Region

_REGION = OWN_REGIONS + "locks"
_HOLDER = struct.Struct("<IQQ")  # pid, start in clock ticks, thread
_SLICE_S = 0.05


def _text(holder: bytes) -> str:
    pid, start, thread = _HOLDER.unpack(holder)
    state = process_state(pid, start)
    text = f"pid {pid}, thread {thread}, state {state}"
    return text + f" (stopped; continue it with `kill -CONT {pid}`)" * (state in "Tt")


def held_locks(region: Region, limit: int) -> list[tuple[str, Any, tuple[int, str], int]]:
    """(region's name, key, (pid, letter of its state), what its waiters await) of held locks.

    Of all regions of the region's cluster, as of about now, at most `limit`.
    """
    names = region.handle.region_names()
    held: list[tuple[str, Any, tuple[int, str], int]] = []
    if _REGION not in names:
        return held
    locks = kept_region(region.handle, _REGION)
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


def limit_of(blocking: bool, timeout: float) -> float:
    """How many seconds an `acquire` with these arguments may take, as `threading.Lock` has them."""
    if type(timeout) is not int:
        timeout = parse_seconds("timeout", timeout)
    if not blocking and timeout != -1:
        raise UsageError("a time-out makes sense for a blocking acquire only")
    if timeout != -1 and not timeout >= 0:
        raise UsageError(f"timeout must be -1 or a number of seconds from 0 on, not {timeout!r}")
    return 0.0 if not blocking else math.inf if timeout == -1 else timeout


@public
class KeyLock(Taken):
    """Made by `Region.lock(key)`. Interface of `threading.Lock`; the owner is process and thread.

    It excludes who takes the same lock, in whatever process, and nothing else: get, put, delete and
    transactions on the key go on. Not re-entrant: a second acquire by its holder is a UsageError.
    When the holder's process ends without a release, in whatever way, the next one acquires, and
    its `owner_died` is that pid. Waiting is woken, not polled; Ctrl-C and close end it. Handles
    pickle, and mean the same lock everywhere.
    """

    owner_died: int | None

    def __init__(self, region: Region, key: Any) -> None:
        self._region = region
        self._key = key
        # By thread: pid and version. While one gives the lock up, the next one has it already.
        self._held: dict[int, tuple[int, int]] = {}
        self.owner_died = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Takes the lock; False if it was not free, or did not become so within `timeout` seconds.

        timeout -1 waits without a bound. Blocks without the GIL.
        """
        return self._take(time.monotonic() + limit_of(blocking, timeout)) is None

    async def acquire_async(self, timeout: float | None = None) -> bool:
        """As `acquire`, in an event loop; whether it was taken in time (None: no limit).

        The loop's thread becomes the owner, and still the loop's tasks exclude each other.
        """
        timeout = optional_timeout(timeout)
        locks, name = kept_region(self._region.handle, _REGION), (self._region.number, self._key)
        end = math.inf if timeout is None else time.monotonic() + timeout
        while self._take(0.0, among_tasks=True) is not None:
            left, (_, version) = end - time.monotonic(), versioned(locks, name)
            if left <= 0:
                return False
            if version:
                with Awaited(locks, name):
                    await wait_version_async(locks, name, version, min(left, _SLICE_S))
        return True

    async def __aenter__(self) -> KeyLock:
        await self.acquire_async()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.release()

    def _take(self, end: float, among_tasks: bool = False) -> bytes | None:
        """None once the lock is taken; its holder if the time is over."""
        locks, name = kept_region(self._region.handle, _REGION), (self._region.number, self._key)
        thread = threading.get_ident()
        mine = _HOLDER.pack(*process_self(), thread)
        while True:
            holder, version = versioned(locks, name)
            if holder == mine and not among_tasks:
                raise UsageError(f"this thread holds the lock of {self._key!r} already")
            died = None
            if holder is not None:
                pid, start, _thread = _HOLDER.unpack(holder)
                if process_alive(pid, start):
                    left = end - time.monotonic()
                    if left <= 0:
                        return bytes(holder)
                    watch_holder(locks.handle, pid)
                    with Awaited(locks, name):
                        wait_version(locks, name, version, min(left, _SLICE_S), True)
                    continue
                died = pid
            try:
                taken = locks.put(name, mine, if_version=version)
                self._held[thread] = (os.getpid(), taken)
                self.owner_died = died
                take_by(self._region.handle, died is not None, "key", *name)
                return None
            except VersionConflictError:
                continue
            except BaseException:
                self._let_go(locks, name, mine)
                raise

    def _let_go(self, locks: RegionCore, name: Any, mine: bytes) -> None:
        # An interrupt: had it come after the put, nobody would know that the lock is taken.
        self._held.pop(threading.get_ident(), None)
        with contextlib.suppress(DSMError):
            holder, version = versioned(locks, name)
            if holder == mine:
                locks.delete(name, if_version=version)

    def release(self) -> None:
        """Gives the lock up, and wakes who waits. NotOwnerError (a RuntimeError) unless this thread
        holds it through this handle.
        """
        thread = threading.get_ident()
        held = self._held.get(thread)
        if held is None:
            raise NotOwnerError(
                f"the lock of {self._key!r} is not held through this handle by thread {thread}, "
                f"but by {[*self._held] or 'none'}"
            )
        if held[0] != os.getpid():
            raise ForkedError(f"the lock of {self._key!r} is held by the parent process {held[0]}")
        locks = kept_region(self._region.handle, _REGION)
        try:
            give_by(self._region.handle, "key", self._region.number, self._key)
        finally:
            self._give_up(locks, thread, held[1])

    def _give_up(self, locks: RegionCore, thread: int, version: int) -> None:
        try:
            locks.delete((self._region.number, self._key), if_version=version)
            del self._held[thread]
        except (VersionConflictError, KeyNotFoundError) as error:
            del self._held[thread]
            raise DSMError(f"the lock of {self._key!r} was taken from its living holder") from error

    def locked(self) -> bool:
        """Whether a living process holds the lock."""
        locks = kept_region(self._region.handle, _REGION)
        holder, _version = versioned(locks, (self._region.number, self._key))
        if holder is None:
            return False
        pid, start, _thread = _HOLDER.unpack(holder)
        return process_alive(pid, start)

    def acquire_within(self, timeout: float) -> None:
        """acquire(), but LockTimeoutError, which names the holder and its state, instead of False.

        Blocks for at most `timeout` seconds.
        """
        timeout = check_lock_timeout(timeout, "timeout")
        holder = self._take(time.monotonic() + timeout)
        if holder is not None:
            raise LockTimeoutError(
                f"the lock of {self._key!r} was not granted within {timeout} s; it is held by "
                f"{_text(holder)}"
            )

    def __repr__(self) -> str:
        return f"<KeyLock of {self._key!r} in region {self._region.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return KeyLock, (self._region, self._key)
