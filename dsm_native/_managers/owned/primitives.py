"""The queue, lock, event, condition and barrier of `mp.Manager`.

Each is the cluster's named primitive, whose waits are cut into slices to notice a shutdown.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing import managers
from pickle import PicklingError
from typing import Any

from dsm_native._managers.owned.descriptors import Ticket
from dsm_native._managers.owned.owner import SLICE_S, Owned, Owner
from dsm_native._native.managers.entries import decode_entry, encode_entry
from dsm_native._native.parsing import Duration
from dsm_native._native.primitives.rendezvous import ConditionCore
from dsm_native._native.values.hold import Hold
from dsm_native._store.sync import barriers, locks, queues
from dsm_native.exceptions import DSMError, QueueEmptyError, QueueFullError

# ruff: noqa: D102 - the base classes have the docstrings

standard: Any = managers
_put, _get, _acquire = queues.Queue.put, queues.Queue.get, locks.Lock.acquire


class Primitive(Owned):
    """A named primitive that belongs to a manager.

    A lock or condition has no hold. The cluster frees it when no process has it open or locked.
    """

    def __init__(self, owner: Owner, hold: Hold | None, *arguments: Any) -> None:
        self._owner, self._hold, self._arguments = owner, hold, arguments
        owner.check()
        super().__init__(owner.region._handle, *arguments)  # type: ignore[call-arg]

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._owner, self._hold, *self._arguments)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self

    def __str__(self) -> str:
        return repr(self)


def _is_brief(timeout: Duration | None) -> bool:
    """Return whether a wait needs no slices. The primitive itself refuses a negative timeout."""
    return isinstance(timeout, int | float) and timeout <= SLICE_S


def _shorten(timeout: Duration | None) -> Duration:
    """Return the timeout of a first attempt, which precedes the slices."""
    if timeout is None:
        return SLICE_S
    return timeout if _is_brief(timeout) else 0


class _Item(list[Ticket]):
    """The context in which one item is encoded. It lists the descriptors that were handed over."""

    __slots__ = ("owner",)

    owner: Owner

    def list_reducers(self) -> dict[type, Any]:
        return self.owner.list_reducers(self)

    def publish(self, values: list[Any]) -> None:
        self.owner.publish(values)


class Queue(Primitive, queues.Queue[Any], standard.BaseProxy):  # type: ignore[misc]
    """A `queue.Queue` that processes share."""

    _checked = "_counts _count_claims task_done join shutdown put_async get_async join_async"

    @staticmethod
    def _free(owner: Owner, name: str) -> None:
        queues.Queue(owner.region._handle, name, 0, False).delete()

    def put(  # type: ignore[override]
        self, item: Any, block: bool = True, timeout: Duration | None = None
    ) -> None:
        tickets = _Item()
        owner = tickets.owner = self._owner
        owner.check()
        try:
            if not block:
                self._check_space()
            entry = encode_entry(item, tickets)
            try:
                _put(self, entry, block, _shorten(timeout))
            except QueueFullError:
                if not block or _is_brief(timeout):
                    raise
                self._await(partial(_put, self, entry), timeout)
            owner.check()  # the manager's shutdown also creates space
        except (DSMError, OSError, TypeError, PicklingError) as error:  # these precede the put
            owner.report_failure(error)
            for ticket in tickets:
                os.close(ticket.detach())
            raise

    def put_nowait(self, item: Any) -> None:  # type: ignore[override]
        self.put(item, False)

    def get(self, block: bool = True, timeout: Duration | None = None) -> Any:
        try:
            try:
                entry = _get(self, block, _shorten(timeout))
            except QueueEmptyError:
                if not block or _is_brief(timeout):
                    raise
                entry = self._await(partial(_get, self), timeout)
        except DSMError:
            self._owner.check()
            raise
        return decode_entry(entry)

    def _await(self, attempt: Callable[..., Any], timeout: Duration | None) -> Any:
        for seconds in self._owner.slice_wait(timeout):
            with suppress(QueueEmptyError, QueueFullError):
                return attempt(True, seconds)
        return attempt(False)

    def _await_finished(self, timeout: Duration | None) -> bool:
        is_finished = any(map(super()._await_finished, self._owner.slice_wait(timeout)))
        self._owner.check()  # the manager's shutdown discards the items
        return is_finished


class Lock(Primitive, locks.Lock, standard.AcquirerProxy):  # type: ignore[misc]
    """A `threading.Lock` or `RLock` that processes share."""

    _checked = "release locked acquire_async"

    def acquire(self, blocking: bool = True, timeout: Duration | None = -1) -> bool:
        owner, timeout = self._owner, None if timeout == -1 else timeout
        owner.check()
        if not blocking or _is_brief(timeout):
            return _acquire(self, blocking, -1 if timeout is None else timeout)
        was_owned = self._is_owned()
        try:
            is_held = _acquire(self, True, _shorten(timeout))
            is_held = is_held or any(map(partial(_acquire, self, True), owner.slice_wait(timeout)))
            owner.check()  # the manager's process frees its locks when it leaves
        except BaseException:
            owner.check()
            if not was_owned and self._is_owned():  # an interrupt has followed the acquisition
                self.release()
            raise
        return is_held

    __enter__ = acquire


class Event(Primitive, locks.Event, standard.EventProxy):  # type: ignore[misc]
    """A `threading.Event` that processes share."""

    _checked = "set clear is_set wait wait_async"

    @staticmethod
    def _free(owner: Owner, name: str) -> None:
        locks.Event(owner.region._handle, name).delete()

    def wait(self, timeout: Duration | None = None) -> bool:
        before = self._begin_wait()
        for seconds in self._owner.slice_wait(timeout):
            if super().wait(seconds) or self._was_set_since(before):
                return True
        return False


class _Waiters(Primitive, ConditionCore):
    def await_entry(self, entry: int, timeout: float | None) -> bool:
        return any(map(partial(super().await_entry, entry), self._owner.slice_wait(timeout)))


class Condition(Primitive, locks.Condition, standard.ConditionProxy):  # type: ignore[misc]
    """A `threading.Condition` that processes share."""

    _checked = "wait wait_async notify notify_all __exit__"

    def __init__(self, owner: Owner, hold: None, name: str, lock: locks.Lock) -> None:
        super().__init__(owner, hold, name, lock)
        self._list = _Waiters(owner, hold, name, lock._index)


class Barrier(Primitive, barriers.Barrier, standard.BarrierProxy):  # type: ignore[misc]
    """A `threading.Barrier` that processes share."""

    _checked = "wait wait_async abort reset _state"

    @staticmethod
    def _free(owner: Owner, name: str) -> None:
        barriers.Barrier(owner.region._handle, name, 1).delete()

    def _await_generation(self, generation: int, timeout: float | None) -> bool:
        wait = partial(super()._await_generation, generation)
        return any(map(wait, self._owner.slice_wait(timeout)))
