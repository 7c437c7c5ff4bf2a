"""Per-key locks, which use no memory while they are free.

A held lock records its holder's pid, start time and thread (csrc/object/key_lock.h). A thread that
finds the holder's process dead takes the lock over and reports that in `owner_died`. The native
base class makes the attempts, and the waits of threads and greenlets.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from dsm_native._base.awaiting import acquire_in_turn
from dsm_native._base.deadline import deadline_after
from dsm_native._base.validation import OWN_REGIONS, check_lock_timeout
from dsm_native._native.parsing import Duration, optional_timeout, parse_seconds
from dsm_native._native.primitives.event_loops import has_line
from dsm_native._native.primitives.listener import KeyWatch
from dsm_native._native.regions.key_lock import KeyLockCore, KeyLockTable, KeyTurn, register_class
from dsm_native._native.regions.key_lock import create_key_lock as create_key_lock
from dsm_native._native.stalls import StalledError, call_step
from dsm_native._native.waiting import Awaited, process_alive, process_state
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.regions.holders import watch_holder
from dsm_native._store.regions.steps import finish_step, run_step
from dsm_native.exceptions import LockTimeoutError, StoreFullError, UsageError

if TYPE_CHECKING:
    from dsm_native._native.cluster.handle import Handle

_REGION = OWN_REGIONS + "locks"
_RECHECK_S = 1.0  # nothing reports the death of a holder that has left the cluster
Holder = tuple[int, int, int]  # pid, start in clock ticks, thread


def _describe_holder(holder: Holder) -> str:
    pid, start, thread = holder
    state = process_state(pid, start)
    text = f"pid {pid}, thread {thread}, state {state}"
    return text + f" (stopped; continue it with `kill -CONT {pid}`)" * (state in "Tt")


def _table_of(handle: Handle) -> KeyLockTable:
    table: KeyLockTable | None = handle.kept.get("key_locks")
    if table is None:
        table = handle.kept["key_locks"] = KeyLockTable(cached_region(handle, _REGION))
    return table


def held_locks(handle: Handle, limit: int) -> list[tuple[str, Any, tuple[int, str], int]]:
    """List up to `limit` held key locks of all regions in the cluster.

    Each entry is (region name, key, (pid, process state), index that its waiters await).
    """
    names = handle.region_names()
    held: list[tuple[str, Any, tuple[int, str], int]] = []
    if _REGION not in names:
        return held
    try:
        table = _table_of(handle)
    except StoreFullError:  # no process has been able to take a lock
        return held
    for index, key in table.names():
        pid, start, _thread = table.holder((index, key)) or (0, 0, 0)
        if pid and process_alive(pid, start):
            awaited = Awaited(table.region, (index, key)).index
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


class KeyLock(KeyLockCore):
    """The lock of one key, with the interface of `threading.Lock`. Created by `Region.lock`.

    It excludes other holders of the same lock in any process. Reads, writes and transactions on the
    key continue. The lock is not reentrant, and any thread of the holding process can release it.
    Waiters get it in turn, and Ctrl-C or closing the cluster ends a wait. An unpickled handle
    refers to the same lock.

    Attributes:
        owner_died: The pid of the previous holder if it exited without releasing, or else None.
    """

    owner_died: int | None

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
        unlimited = blocking and type(timeout) is int and timeout == -1
        return self._acquire(math.inf if unlimited else limit_of(blocking, timeout)) is None

    async def acquire_async(self, timeout: Duration | None = None) -> bool:
        """Acquire the lock without blocking the event loop.

        The loop's thread becomes the owner, but the loop's tasks still exclude each other.

        Args:
            timeout: Seconds to wait. Defaults to no limit.

        Returns:
            True if the lock was acquired.
        """
        deadline = deadline_after(optional_timeout(timeout))
        line = self._line
        try:
            if not has_line(self._region._handle, line) and call_step(
                None, self._try_in_turn, None
            ):
                return True
        except StalledError:
            if await run_step(line, self._try_in_turn, None):
                return True
        watch, turn = KeyWatch(self._table.region, self._name), KeyTurn(self)
        with Awaited(self._table.region, self._name):
            if await acquire_in_turn(watch, line, turn, self._try_in_turn, deadline, _RECHECK_S):
                return True
        return await run_step(line, self._try_acquire)

    async def __aenter__(self) -> KeyLock:
        await self.acquire_async()
        return self

    async def __aexit__(self, *exception: object) -> None:
        try:
            call_step(None, self.release)
        except StalledError as stall:
            await finish_step(stall, self.release)

    def _open_table(self) -> KeyLockTable:
        return _table_of(self._region._handle)

    def _watch_holder(self, pid: int) -> None:
        watch_holder(self._region._handle, pid)

    def release(self) -> None:
        """Release the lock and wake its waiters.

        Raises:
            NotOwnerError: If the lock was not acquired through this handle.
            ForkedError: If the parent of this process holds it.
        """
        self._release()

    def locked(self) -> bool:
        """Return whether a live process holds the lock."""
        holder = self._holder()
        return holder is not None and process_alive(*holder[:2])

    def acquire_within(self, timeout: Duration) -> None:
        """Acquire the lock, or raise an exception that names its holder.

        Args:
            timeout: Seconds to wait.

        Raises:
            LockTimeoutError: If the lock is still held after the timeout.
        """
        timeout = check_lock_timeout(timeout, "timeout")
        holder = self._acquire(timeout)
        if holder is not None:
            raise LockTimeoutError(
                f"cannot acquire the lock of {self._key!r} within {timeout} s: it is held by "
                f"{_describe_holder(holder)}"
            )

    def __repr__(self) -> str:
        return f"<KeyLock of {self._key!r} in region {self._region.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return KeyLock, (self._region, self._key)


register_class(KeyLock)
