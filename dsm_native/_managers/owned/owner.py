"""A manager as its objects see it in any process, and the base classes of their proxies.

The manager's state is stored under its number, and the shutdown deletes it first. A call of a proxy
checks the state, at the latest when it misses its data. A wait checks it again after each slice.

Each proxy refers to an `Owner`, which has a hold on the manager (holds.py). A manager without a
shutdown thus ends when no process can reach it or any of its objects.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import weakref
from collections.abc import Callable, Iterator
from typing import Any, ClassVar, Self, TypeVar

from dsm_native._base.lifetime.stale_segments import FOLDER, MP_STORE_FILE
from dsm_native._base.log import warn
from dsm_native._managers.owned import descriptors, holds, stalemate
from dsm_native._managers.owned.holders import Holders, Key, find_holders
from dsm_native._managers.owned.shelves import Shelves, build_shelves
from dsm_native._managers.proxy import Proxy, new_number
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.members import sizes
from dsm_native._native.parsing import Duration, deadline_of
from dsm_native._native.regions.mirror import encoded_value
from dsm_native._native.values.hold import Hold
from dsm_native._store import attached
from dsm_native._store.regions.region import DirectRegion
from dsm_native._store.sync.locks import Lock
from dsm_native.exceptions import ClosedError, ClusterNotFoundError, DSMError, StoreFullError

SLICE_S = 0.2
ABANDONED_WAIT_S = 5.0  # how long all children may wait, once the manager's process is exiting
LOCKS = 64  # which the dicts of one manager share
AMPLE_BYTES = 256 << 20  # of a store in which medium values share objects
AMPLE_BYTES_PER_ITEM = 16 << 10  # in addition
RUNNING, ABANDONED = 1, 2

Kind = TypeVar("Kind")
Method = TypeVar("Method", bound=Callable[..., Any])
_owners: weakref.WeakValueDictionary[int, Owner] = weakref.WeakValueDictionary()


class ManagerClosedError(ClosedError, EOFError, BrokenPipeError):
    """The object's manager has shut down. Standard proxies raise one of the two built-in errors."""


def _build_closed_error() -> ManagerClosedError:
    return ManagerClosedError(
        "cannot use the managed object: its manager has shut down; join the processes that use it "
        "and copy its data before the manager's `with` block ends"
    )


class Owner:
    """One process's reference to a manager."""

    def __init__(self, holders: Holders, number: int, hold: Hold | None = None) -> None:
        self.holders, self.number, self.hold = holders, number, hold
        self.region, self.cluster_name = holders.objects, holders.cluster_name
        self.shelves = Shelves(self.region)
        self._locks: dict[int, Lock] = {}
        if hold is not None:
            _owners[number] = self

    def __reduce__(self) -> tuple[Any, ...]:
        return find_owner, (self.cluster_name, self.number, self.hold)

    @functools.cached_property
    def store_bytes(self) -> int:
        """The capacity of the store."""
        memory, segment = os.statvfs(FOLDER), int(sizes(self.region._handle)["segment_bytes"])
        if self.cluster_name.endswith(MP_STORE_FILE):
            return segment
        return min(segment, memory.f_blocks * memory.f_frsize or segment)  # 0 means no limit

    def has_ample_space(self, items: int) -> bool:
        """Return whether a container is so small for the store that its values may share objects.

        That is faster, but the space of a removed value is freed later, by copying its neighbors.
        """
        return AMPLE_BYTES + items * AMPLE_BYTES_PER_ITEM <= self.store_bytes

    def build_shelves(self, entries: list[Any], size_min: int, length: int) -> dict[int, Any]:
        """Call `shelves.build_shelves` if the space is ample for a container of that length."""
        is_ample = self.has_ample_space(length + len(entries))
        return build_shelves(entries, size_min) if is_ample else {}

    def check(self) -> int:
        """Return the manager's state, or raise ManagerClosedError."""
        try:
            state: int = self.region[self.number]
        except (KeyError, ClosedError, ClusterNotFoundError):
            raise _build_closed_error() from None
        return state

    def report_failure(self, error: Exception) -> None:
        """Raise ManagerClosedError if a shutdown has made a call fail, or log a full store.

        A standard manager that runs out of memory is killed, so the program notices it even if it
        never reads the result of the task that failed.
        """
        self.check()
        if isinstance(error, StoreFullError):
            message = "a write to a managed object failed, and later failures are not logged: %s"
            warn(message, str(error), once="full manager")

    def slice_wait(self, timeout: Duration | None) -> Iterator[float]:
        """Yield the timeouts of the attempts of one wait, and check the manager between them."""
        deadline, abandoned_s, stalemate_s = deadline_of(timeout), 0.0, 0.0
        while (left := math.inf if deadline is None else deadline - time.monotonic()) > SLICE_S:
            yield SLICE_S
            if self.check() == ABANDONED and deadline is None:
                abandoned_s += SLICE_S
                is_stuck = abandoned_s > ABANDONED_WAIT_S and stalemate.report_wait(self.region)
                stalemate_s = stalemate_s + SLICE_S if is_stuck else 0.0
                if stalemate_s > stalemate.REPORT_VALID_S + SLICE_S:  # each report was renewed
                    raise ManagerClosedError(
                        "stopped waiting for the managed object: the process that created its "
                        "manager is exiting, and all its children are waiting; stop and join them "
                        "before its script ends"
                    )
        yield max(left, 0)

    def find_lock(self, number: int) -> Lock:
        """Return the lock of the dict with that number."""
        index = number % LOCKS
        if index not in self._locks:
            self._locks[index] = Lock(self.region._handle, f"managed{self.number}.{index}", True)
        return self._locks[index]

    # ---- the context of `entries.encode_entry`
    # -----------------------------------------------------------

    def list_reducers(self, tickets: list[descriptors.Ticket] | None = None) -> dict[type, Any]:
        """Return the reducers of descriptors and proxies. `tickets` collects single-use ones."""
        reducers = descriptors.list_reducers(self.cluster_name, self.number, tickets)
        reducers[Owner], reducers[Hold] = self._reduce_nested, Hold.__reduce__
        return reducers

    def _reduce_nested(self, other: Owner) -> tuple[Any, ...]:
        if other.number == self.number:  # the reader of the value has a hold on it
            return _find_reader, (self.cluster_name, self.number)
        return other.__reduce__()

    def publish(self, values: list[Any]) -> None:
        """Let the nodes of the program's other clusters find the script's classes in the values."""
        if attached.opened > 1 and len(attached.clusters()) > 1:
            with contextlib.suppress(Exception):  # a value may need a reducer
                encoded_value(values, True)

    # ---- the life cycle --------------------------------------------------------------------------

    @classmethod
    def create(cls, region: DirectRegion) -> Self:
        """Record a new, running manager."""
        holders, number = find_holders(region._handle), new_number()
        hold = holds.create_hold(holders, (number, number), cls)
        region.put(number, RUNNING)
        return cls(holders, number, hold)

    def adopt(self, kind: type[Owned], identity: int | str) -> Hold:
        """Return the first hold on a new object, which `kind._free(owner, identity)` frees."""
        self.check()
        return holds.create_hold(self.holders, (self.number, identity), kind)

    def abandon(self) -> None:
        """Record that the manager's process only waits for its children before it exits."""
        stalemate.record_children(self.region)
        self.region.put(self.number, ABANDONED)

    def end(self) -> None:
        """Make all calls and waits fail, and delete the objects."""
        self.region.pop(self.number, None)
        descriptors.stop(self.number)
        self.holders.free_all(self.number)

    @classmethod
    def _delete(cls, holders: Holders, key: Key) -> None:
        cls(holders, key[0]).end()


def find_owner(cluster_name: str, number: int, hold: Hold | None = None) -> Owner:
    """Return this process's reference to a manager, and attach to its cluster if necessary."""
    known = _owners.get(number)
    if known is not None and not known.region._handle.closed:
        return known
    try:
        return Owner(holds.attach_holders(cluster_name), number, hold)
    except (ClosedError, ClusterNotFoundError):
        raise _build_closed_error() from None


def _find_reader(cluster_name: str, number: int) -> Owner:
    hold = None if (known := _owners.get(number)) else holds.join(cluster_name, (number, number))
    return known or find_owner(cluster_name, number, hold)


def checked(method: Method) -> Method:
    """Make a method raise ManagerClosedError if `self._owner` ends before or during the call."""

    @functools.wraps(method)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        self._owner.check()
        try:
            return method(self, *args, **kwargs)
        except DSMError as error:
            self._owner.report_failure(error)
            raise

    return call  # type: ignore[return-value]


def _checked_async(method: Method) -> Method:
    """Apply `checked` to an `await` form, which a timer cancels after the shutdown."""

    @functools.wraps(method)
    async def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        import asyncio

        timer: asyncio.TimerHandle

        def watch() -> None:
            nonlocal timer
            try:
                self._owner.check()
            except ManagerClosedError:
                limit.reschedule(0)
            else:
                timer = loop.call_later(SLICE_S, watch)

        self._owner.check()
        loop = asyncio.get_running_loop()
        timer = loop.call_later(SLICE_S, watch)
        try:
            async with asyncio.timeout(None) as limit:
                return await method(self, *args, **kwargs)
        except (DSMError, TimeoutError) as error:
            self._owner.report_failure(error)
            raise
        finally:
            timer.cancel()

    return call  # type: ignore[return-value]


class Owned:
    """The base class of all proxies. It applies `checked` to the methods named in `_checked`."""

    _checked: ClassVar[str]
    _owner: Owner

    def __init_subclass__(cls) -> None:
        for name in vars(cls).get("_checked", "").split():
            wrap = _checked_async if name.endswith("_async") else checked
            setattr(cls, name, wrap(getattr(cls, name)))

    def _callmethod(self, methodname: str, args: Any = (), kwds: Any = None) -> Any:
        return getattr(self, methodname)(*args, **(kwds or {}))

    @classmethod
    def _delete(cls, holders: Holders, key: Key) -> None:
        cls._free(Owner(holders, key[0]), key[1])

    @staticmethod
    def _free(owner: Owner, identity: Any) -> None:
        owner.region.delete(identity)


class Stored(Owned, Proxy):
    """A proxy whose data is in the region."""

    _hold: Hold | None  # None only in a temporary proxy within the package

    def __init__(self, owner: Owner, number: int, hold: Hold | None = None) -> None:
        vars(self).update(_owner=owner, _region=owner.region, _number=number, _hold=hold)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._owner, self._number, self._hold)

    def __str__(self) -> str:
        try:
            return repr(self._getvalue())
        except ManagerClosedError:
            return f"<{type(self).__name__} whose manager has shut down>"

    @classmethod
    def _allocate(cls, owner: Owner) -> Self:
        number = new_number()
        return cls(owner, number, owner.adopt(cls, number))

    def _recast(self, kind: Callable[..., Kind], *arguments: Any) -> Kind:
        """Return a proxy of another class for the same object."""
        return kind(self._owner, self._number, self._hold, *arguments)
