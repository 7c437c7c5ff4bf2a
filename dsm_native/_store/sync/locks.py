"""Named locks, semaphores, events and conditions, with the interfaces of `threading`.

Each wait also has an `await` form. An owner is one thread or greenlet. When a process dies, its
locks and permits are released, and the next owner of a lock can see why. Open these objects with
`Cluster.lock` and the related methods. A pickled object attaches to its cluster when unpickled.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, NamedTuple

from dsm_native._base.deadline import time_left
from dsm_native._base.lifetime.refused_starts import refuse_setting
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Count, Duration, deadline_of, optional_timeout, parse_count
from dsm_native._native.primitives.event_loops import current_hub
from dsm_native._native.primitives.lock import Guarded, LockCore, SemaphoreCore
from dsm_native._native.primitives.rendezvous import ConditionCore, EventCore
from dsm_native._native.primitives.sync_limit import read_limit
from dsm_native._native.stalls import StalledError, call_step
from dsm_native._store.attached import reattach_object
from dsm_native._store.regions.steps import call_or_defer, finish_step, run_step
from dsm_native._store.sync import waiting
from dsm_native.exceptions import DSMError, NotOwnerError, UsageError

EVERYONE = (1 << 32) - 1
_NOT_DEFERRED = DSMError, KeyboardInterrupt, SystemExit, MemoryError, RecursionError


class Holder(NamedTuple):
    """The holder of a lock.

    `thread` is a number within the process `pid`. `state` is the kernel's letter for the state of
    that process, such as R (running), S or D (sleeping), or T (stopped).
    """

    pid: int
    thread: int
    state: str


class Lock(LockCore):
    """A named `threading.Lock`, or a `threading.RLock` if it is reentrant.

    `acquire` and `with` block the thread. `acquire_async` and `async with` let other tasks run.
    Waiters get the lock in turn. Any thread of the holding process can release it, unless it is
    reentrant.

    If the holder is killed, the next waiter gets the lock and finds `previous_owner_died` set. That
    takes about a millisecond, or up to 0.1 s in a cluster with neither an owner nor a node. If only
    the holding thread exits, the lock stays held.
    """

    __slots__ = ()

    @property
    def holder(self) -> Holder | None:
        """The current holder, or None. Another process can change it at any time."""
        fields = self._holder_fields()
        return None if fields is None else Holder(*fields)

    def owned(self) -> bool:
        """Return whether the calling thread holds the lock."""
        return self._is_owned()

    async def acquire_async(self, timeout: Duration | None = None) -> bool:
        """Acquire the lock without blocking the event loop. The loop's thread becomes the owner.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            True if the lock was acquired, False if the timeout expired.

        Raises:
            UsageError: If the lock is reentrant. All tasks of a loop share one thread, so such a
                lock would not exclude them from each other.
        """
        if self.reentrant:
            raise UsageError(
                f"cannot await lock {self.name!r}: it is re-entrant, so it would not exclude the "
                f"tasks of one thread; use a lock with reentrant=False"
            )
        return await waiting.acquire(self, timeout)

    async def __aenter__(self) -> None:
        await self.acquire_async()

    async def __aexit__(self, *exception: object) -> None:
        try:
            call_step(None, self.release)
        except StalledError as stall:
            await finish_step(stall, self.release)

    def __repr__(self) -> str:
        holder = self.holder
        state = f"held by pid {holder.pid}" if holder else "free"
        return f"<Lock {self.name!r}, {state}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_object, (self._handle.name, "lock", self.name, self.reentrant)


class Semaphore(SemaphoreCore):
    """A named `threading.Semaphore`, or a `BoundedSemaphore` if it is bounded.

    The permit of a `with` block returns whenever its process ends or leaves the cluster. So do all
    permits of a bounded semaphore, of which a process may release only its own.

    Without a bound, any process may release. A normal exit consumes the permits that the process
    took with `acquire`. A kill returns them, but only until some process has released more than it
    held. From then on `acquire` only counts, as it must in a semaphore that signals.
    """

    __slots__ = ()

    async def acquire_async(self, timeout: Duration | None = None) -> bool:
        """Acquire a permit without blocking the event loop.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            True if a permit was acquired, False if the timeout expired.
        """
        return await waiting.acquire(self, timeout)

    async def __aenter__(self) -> None:
        await waiting.acquire(self, None, self._borrow_in_turn)

    async def __aexit__(self, *exception: object) -> None:
        try:
            call_step(None, self.__exit__)
        except StalledError as stall:
            await finish_step(stall, self.__exit__)

    def __repr__(self) -> str:
        return f"<Semaphore {self.name!r}, {self.value} of its permits are free>"

    def __reduce__(self) -> tuple[Any, ...]:
        settings = read_limit(self), bool(self._settings[1])
        return reattach_object, (self._handle.name, "semaphore", self.name, *settings)


class Event(EventCore):
    """A named flag with the interface of `threading.Event`."""

    __slots__ = ()

    async def wait_async(self, timeout: Duration | None = None) -> bool:
        """Wait until the flag is set, without blocking the event loop.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            True if the flag was set, False if the timeout expired.
        """
        before = self._begin_wait()
        return await waiting.until(self, 0, lambda: self._was_set_since(before), timeout)

    def __repr__(self) -> str:
        return f"<Event {self.name!r}, {'set' if self.is_set() else 'not set'}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_object, (self._handle.name, "event", self.name)


class Condition(Guarded):
    """A named condition variable with the interface of `threading.Condition`.

    Waiters are notified in the order in which they started waiting. If a notified waiter dies or is
    cancelled before it continues, its notification passes to the next waiter. At most 1,024 threads
    can wait at once.
    """

    __slots__ = ("__weakref__", "_list")

    lock: Lock

    def __init__(self, handle: Handle, name: str, lock: Lock) -> None:
        self.lock = lock
        self._list = ConditionCore(handle, name, lock._index)
        if self._list._settings[0] != lock._index:
            problem = f"condition {name!r} already exists with a lock other than {lock.name!r}"
            raise refuse_setting(handle, problem, "open it with its original lock")

    @property
    def name(self) -> str:
        """The name of the condition."""
        return self._list.name

    def acquire(self, blocking: bool = True, timeout: Duration = -1) -> bool:
        """Acquire the condition's lock. See `Lock.acquire`.

        Args:
            blocking: Whether to wait while the lock is held.
            timeout: Seconds to wait. -1 waits without a limit.

        Returns:
            True if the lock was acquired.
        """
        return self.lock.acquire(blocking, timeout)

    def release(self) -> None:
        """Release the condition's lock."""
        self.lock.release()

    def locked(self) -> bool:
        """Return True if any thread of any process holds the condition's lock."""
        return self.lock.locked()

    async def __aenter__(self) -> None:
        await self.lock.acquire_async()

    async def __aexit__(self, *exception: object) -> None:
        try:
            call_step(None, self.lock.release)
        except StalledError as stall:
            await finish_step(stall, self.lock.release)

    def wait(self, timeout: Duration | None = None) -> bool:
        """Release the lock, wait for a notification, and acquire the lock again.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            True if the thread was notified, False if the timeout expired.

        Raises:
            NotOwnerError: If the thread does not hold the lock. This is a `RuntimeError`.
            LimitError: If 1,024 threads are waiting already.
        """
        timeout = optional_timeout(timeout)
        self._owned("wait")
        entry, interrupted = self._list.enlist(), True
        try:
            depth = self.lock._release_all("wait")
            try:
                self._list.await_entry(entry, timeout)
            finally:
                self._restore_lock(depth)
            interrupted = False
        finally:
            notified = self._list.leave(entry)
            if notified and interrupted:
                self._list.wake(1)
        return bool(notified)

    def _restore_lock(self, depth: int) -> None:
        # A greenlet that left the wait without the lock would release another greenlet's lock, so
        # a kill or a `gevent.Timeout` takes effect after the acquisition.
        deferred: BaseException | None = None
        while True:
            try:
                self.lock.acquire()
            except BaseException as error:
                if isinstance(error, _NOT_DEFERRED) or current_hub() is None:
                    raise
                deferred = error
                continue
            break
        self.lock._reacquire(depth)
        if deferred is not None:
            raise deferred

    def wait_for(self, predicate: Callable[[], Any], timeout: Duration | None = None) -> Any:
        """Wait at most `timeout` seconds until `predicate()` is true; return its last result."""
        end = deadline_of(timeout)
        result = predicate()
        while not result:
            left = time_left(end)
            if left == 0:
                break
            self.wait(left)
            result = predicate()
        return result

    async def wait_async(self, timeout: Duration | None = None) -> bool:
        """Wait for a notification without blocking the event loop. See `wait`.

        The lock must not be reentrant. It is acquired again even if the task is cancelled.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            True if the task was notified, False if the timeout expired.

        Raises:
            NotOwnerError: If the thread does not hold the lock.
        """
        timeout = optional_timeout(timeout)
        self._owned("wait")
        entry = await run_step(None, self._list.enlist)
        try:
            await run_step(None, self.lock._release_all, "wait")
            try:
                await waiting.until(self._list, 0, lambda: self._list.notified(entry), timeout)
            finally:
                await self._take_again()
            return await run_step(None, self._list.leave, entry)
        except BaseException:
            call_or_defer(self._withdraw, entry)
            raise

    def _withdraw(self, entry: int) -> None:
        """Leave the list, and pass a notification on to the next waiter."""
        if self._list.leave(entry):
            call_or_defer(self._list.wake, 1)

    async def _take_again(self) -> None:
        import asyncio

        # A task that left the wait without the lock would release another task's lock.
        cancelled: BaseException | None = None
        while True:
            try:
                await self.lock.acquire_async()
            except asyncio.CancelledError as error:
                cancelled = error
                continue
            break
        if cancelled is not None:
            raise cancelled

    async def wait_for_async(
        self, predicate: Callable[[], Any], timeout: Duration | None = None
    ) -> Any:
        """Wait until `predicate()` is true, without blocking the event loop. See `wait_for`.

        Args:
            predicate: Called without arguments, with the lock held.
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            The last result of `predicate`.
        """
        end = deadline_of(timeout)
        result = predicate()
        while not result:
            left = time_left(end)
            if left == 0:
                break
            await self.wait_async(left)
            result = predicate()
        return result

    def delete(self) -> None:
        """Release the condition's name, as `Lock.delete` does. The lock keeps its own name."""
        self._list.delete()

    def notify(self, n: Count = 1) -> None:
        """Notify the `n` threads that have waited longest.

        Raises:
            NotOwnerError: If the thread does not hold the lock.
        """
        if type(n) is not int:
            n = parse_count("n", n)
        self._owned("notify")
        self._list.wake(min(max(n, 0), EVERYONE))

    def notify_all(self) -> None:
        """Notify all waiting threads. The caller must hold the lock."""
        self._owned("notify")
        self._list.wake(EVERYONE)

    def _owned(self, what: str) -> None:
        if not self.lock._is_owned():
            raise NotOwnerError(
                f"cannot {what} on un-acquired lock {self.lock.name!r} of condition {self.name!r}; "
                f"this is thread {threading.get_native_id()}"
            )

    def __repr__(self) -> str:
        return f"<Condition {self.name!r} with {self.lock!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_object, (self._list._handle.name, "condition", self.name, self.lock)


def agree(kind: str, name: str, handle: Handle | None = None, **settings: tuple[Any, Any]) -> None:
    """Raise UsageError if a requested setting is not None and differs from the existing one."""
    for label, (requested, existing) in settings.items():
        if requested is not None and requested != existing:
            problem = f"{kind} {name!r} exists with {label}={existing!r}, not {requested!r}"
            raise refuse_setting(handle, problem)
