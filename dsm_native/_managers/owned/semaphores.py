"""The semaphores of `mp.Manager`, whose permits any process may release.

The state is one object, which a conditional put replaces: (free permits, holdings, loans). The
holdings count the permits that each process has acquired, so that those of a killed process return.
A process that exits normally has consumed them. Once a process releases a permit that it has not
acquired, the semaphore counts events and not holders, and the holdings are None. The loans count
the permits of `with` blocks, which return however their process ends.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from multiprocessing import managers, util
from typing import Any

from dsm_native._base.deadline import time_left
from dsm_native._base.per_process import PerProcess
from dsm_native._base.validation import check_count
from dsm_native._managers.owned.owner import Owner, Stored, checked, find_owner
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Count, Duration, deadline_of
from dsm_native._native.primitives.lock import PERMITS_MAX
from dsm_native._native.values.hold import Hold
from dsm_native._native.waiting import process_alive, process_self, wait_version
from dsm_native._store.regions.steps import run_step
from dsm_native._store.sync import locks
from dsm_native.exceptions import DSMError, UsageError, VersionConflictError

POLL_S = 0.002  # of `acquire_async`

_StandardAcquirer: Any = vars(managers)["AcquirerProxy"]


class _Holder:
    """This process, and the semaphores whose holdings may list it."""

    def __init__(self) -> None:
        self.identity = process_self()
        self.semaphores: dict[int, tuple[str, int]] = {}
        util.Finalize(self, self._consume_permits, exitpriority=1)

    def _consume_permits(self) -> None:
        for number, manager in self.semaphores.copy().items():
            with suppress(DSMError):
                Semaphore(find_owner(*manager), number)._forget(self.identity)


_holder = PerProcess(_Holder)


class Semaphore(Stored, locks.Semaphore, _StandardAcquirer):  # type: ignore[misc]
    """A `threading.Semaphore` that processes share, or with a bound a `BoundedSemaphore`.

    It replaces the whole interface of `locks.Semaphore`, whose native part is never opened.
    """

    name = ""  # hides the native attribute, which is read-only

    def __init__(
        self, owner: Owner, number: int, hold: Hold | None = None, bound: int | None = None
    ) -> None:
        super().__init__(owner, number, hold)
        self._bound, self.name = bound, f"managed{number:x}"

    @classmethod
    def _build(cls, owner: Owner, value: Count, is_bounded: bool) -> Semaphore:
        permits = check_count("value", value, 0, PERMITS_MAX)
        proxy = cls._allocate(owner)
        owner.region.put(proxy._number, (permits, {}, {}))
        proxy._bound = permits if is_bounded else None
        return proxy

    @staticmethod
    def _free(owner: Owner, number: int) -> None:
        if holder := _holder.peek():
            holder.semaphores.pop(number, None)
        owner.region.delete(number)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._owner, self._number, self._hold, self._bound)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self

    @checked
    def _getvalue(self) -> int:
        free, holdings, loans = self._region[self._number]
        return int(free + _remove_dead(holdings) + _remove_dead(loans))

    @property
    def value(self) -> int:
        """The number of available permits."""
        return self._getvalue()

    def locked(self) -> bool:
        """Return whether no permit is available. The standard proxy declares this method."""
        return not self.value

    def _store(self, state: tuple[int, Any, Any], version: int) -> bool:
        try:
            self._region.put(self._number, state, if_version=version)
        except VersionConflictError:
            return False
        return True

    def _forget(self, identity: tuple[int, int]) -> None:
        while True:
            state, version = self._region.get_versioned(self._number)
            if not (state[1] and state[1].pop(identity, 0)) or self._store(state, version):
                return

    def _take(self, seconds: float, is_loan: bool = False) -> bool:
        holder, deadline = _holder.get(), time.monotonic() + seconds
        holder.semaphores[self._number] = self._owner.cluster_name, self._owner.number
        while True:
            (free, holdings, loans), version = self._region.get_versioned(self._number)
            if not free and (left := deadline - time.monotonic()) > 0:
                wait_version(self._region, self._number, version, left)
                continue
            if not (free := free or _remove_dead(holdings) + _remove_dead(loans)):
                return False
            if (counts := loans if is_loan else holdings) is not None:
                counts[holder.identity] = counts.get(holder.identity, 0) + 1
            if self._store((free - 1, holdings, loans), version):
                return True

    @checked
    def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Acquire a permit, and return whether that succeeded within `timeout` seconds."""
        if not blocking and timeout is not None:
            raise UsageError("can't specify timeout for non-blocking acquire")
        return any(map(self._take, self._owner.slice_wait(timeout if blocking else 0)))

    @checked
    def _borrow(self, blocking: bool = True) -> bool:
        slices = self._owner.slice_wait(None if blocking else 0)
        return any(self._take(seconds, is_loan=True) for seconds in slices)

    async def acquire_async(self, timeout: Duration | None = None) -> bool:
        """Acquire a permit as `acquire` does, without blocking the event loop."""
        return await _poll(self.acquire, timeout)

    @checked
    def release(self, n: Count = 1) -> None:
        """Add `n` permits.

        Raises:
            UsageError: If that would exceed the bound. This is a `ValueError`.
        """
        self._give(check_count("n", n, 1, PERMITS_MAX), is_loan=False)

    def _give(self, count: int, is_loan: bool) -> None:
        identity = _holder.get().identity
        while True:
            (free, holdings, loans), version = self._region.get_versioned(self._number)
            if self._bound is not None and free + count > self._bound:
                raise UsageError("Semaphore released too many times")
            rest = _deduct(loans, identity, count) if is_loan else count
            if holdings is not None and _deduct(loans, identity, _deduct(holdings, identity, rest)):
                holdings = None
            if self._bound is not None and free + count + sum(loans.values()) > self._bound:
                loans = {}  # this call has released the permit of another process's block
            if self._store((free + count, holdings, loans), version):
                return

    def delete(self) -> None:
        """Do nothing, because the manager frees the semaphore."""

    __enter__ = _borrow

    @checked
    def __exit__(self, *exception: object) -> None:
        self._give(1, is_loan=True)

    async def __aenter__(self) -> None:
        await _poll(self._borrow, None)


async def _poll(acquire: Callable[[bool], bool], timeout: Duration | None) -> bool:
    import asyncio

    deadline = deadline_of(timeout)
    while not await run_step(None, acquire, False):
        if time_left(deadline) == 0:
            return False
        await asyncio.sleep(POLL_S)
    return True


def _deduct(counts: dict[tuple[int, int], int], identity: tuple[int, int], permits: int) -> int:
    """Lower the count of a process by up to `permits`, and return the rest of those."""
    remaining = counts.pop(identity, 0) - permits
    if remaining > 0:
        counts[identity] = remaining
    return max(-remaining, 0)


def _remove_dead(holdings: dict[tuple[int, int], int] | None) -> int:
    """Remove the holdings or loans of dead processes, and return the number of their permits."""
    if not holdings:
        return 0
    return sum(holdings.pop(holder) for holder in [*holdings] if not process_alive(*holder))
