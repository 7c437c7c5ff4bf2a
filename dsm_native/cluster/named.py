"""The methods of `Cluster` that open named synchronization primitives.

Each kind has its own namespace: the lock "a" and the event "a" are two objects. The first process
to open an object creates it. It exists while a process has it open or it holds state, and `delete`
frees its name at once. Channels are permanent.
"""

from __future__ import annotations

from collections.abc import Callable

from dsm_native._base.validation import check_count, check_object_name
from dsm_native._native.parsing import Count, Duration
from dsm_native._typing import TYPE_CHECKING, Any, defer_imports
from dsm_native.cluster.state import ClusterState
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native.sync.atomics import AtomicArray, Counter
    from dsm_native.sync.barriers import Barrier
    from dsm_native.sync.channels import Channel
    from dsm_native.sync.locks import Condition, Event, Lock, Semaphore
    from dsm_native.sync.queues import Queue
else:
    defer_imports(
        globals(), "AtomicArray Barrier Channel Condition Counter Event Lock Queue Semaphore"
    )


class NamedObjects(ClusterState):
    """The methods of `Cluster` that open a synchronization primitive by name."""

    def lock(self, name: str, reentrant: bool | None = None) -> Lock:
        """Open or create a lock that all attached processes share.

        Synchronization primitives are identified by kind and name. A name becomes free when no
        process has the object open and it holds no state, such as an item, an owner, a set flag or
        an assigned number. Until then, an omitted setting is taken from the existing object.

        Args:
            name: The lock's name, 1 to 64 bytes.
            reentrant: Whether the holder may acquire it again. Defaults to False.

        Returns:
            The `Lock`.

        Raises:
            UsageError: If the name is invalid, or a setting differs from that of the existing lock.
        """
        from dsm_native.sync.locks import Lock, agree

        lock = Lock(self._handle, check_object_name(name), bool(reentrant))
        agree("lock", name, reentrant=(reentrant, lock.reentrant))
        return lock

    def semaphore(
        self, name: str, value: Count | None = None, bounded: bool | None = None
    ) -> Semaphore:
        """Open or create a semaphore.

        Args:
            name: The semaphore's name, 1 to 64 bytes.
            value: The initial number of permits. Defaults to 1.
            bounded: Whether releasing beyond `value` is an error. Defaults to False.

        Returns:
            The `Semaphore`.

        Raises:
            UsageError: If an argument is invalid or differs from that of the existing semaphore.
        """
        from dsm_native._native.lock import PERMITS_MAX
        from dsm_native.sync.locks import Semaphore, agree

        permits = 1 if value is None else check_count("value", value, 0, PERMITS_MAX)
        opened = Semaphore(self._handle, check_object_name(name), permits, bool(bounded))
        stored, is_bounded = opened._settings[:2]
        agree(
            "semaphore",
            name,
            value=(None if value is None else permits, stored),
            bounded=(bounded, bool(is_bounded)),
        )
        return opened

    def barrier(
        self,
        name: str,
        parties: Count,
        action: Callable[[], object] | None = None,
        timeout: Duration | None = None,
    ) -> Barrier:
        """Open or create a barrier for threads of any attached processes.

        Args:
            name: The barrier's name, 1 to 64 bytes.
            parties: The number of threads that must arrive.
            action: Called before the parties are released. It applies only to this handle.
            timeout: The default timeout of this handle's waits, in seconds.

        Returns:
            The `Barrier`.

        Raises:
            UsageError: If an argument is invalid, or the existing barrier has other `parties`.
        """
        from dsm_native._native.rendezvous import PARTIES_MAX
        from dsm_native.sync.barriers import Barrier
        from dsm_native.sync.locks import agree

        parties = check_count("parties", parties, 1, PARTIES_MAX)
        if action is not None and not callable(action):
            raise UsageError(f"action must be a callable or None, not {action!r}")
        opened = Barrier(self._handle, check_object_name(name), parties, action, timeout)
        agree("barrier", name, parties=(parties, opened.parties))
        return opened

    def event(self, name: str) -> Event:
        """Open an event, or create it with its flag cleared.

        Args:
            name: The event's name, 1 to 64 bytes.

        Returns:
            The `Event`.
        """
        from dsm_native.sync.locks import Event

        return Event(self._handle, check_object_name(name))

    def condition(self, name: str | Lock, lock: Lock | None = None) -> Condition:
        """Open or create a condition variable.

        Args:
            name: The condition's name, or a lock, whose name the condition then shares.
            lock: The condition's lock. Defaults to the reentrant lock of the same name.

        Returns:
            The `Condition`.

        Raises:
            UsageError: If two locks are given, or the lock belongs to another cluster.
        """
        from dsm_native.sync.locks import Condition, Lock

        if isinstance(name, Lock):
            if lock is not None:
                raise UsageError(
                    "cannot open a condition with two locks; pass a name and a lock, or only a lock"
                )
            lock = name
            name = lock.name
        if lock is None:
            lock = self.lock(name, True)
        if lock._handle is not self._handle and lock._handle.name != self._handle.name:
            raise UsageError(
                f"cannot open condition {name!r}: lock {lock.name!r} belongs to cluster "
                f"{lock._handle.name!r}; use a lock of this cluster"
            )
        return Condition(self._handle, check_object_name(name), lock)

    def queue(
        self, name: str, maxsize: Count | None = None, acknowledge: bool | None = None
    ) -> Queue:
        """Open or create a first-in, first-out queue.

        Args:
            name: The queue's name, 1 to 64 bytes.
            maxsize: The most items that it holds. The default, 0, means no limit.
            acknowledge: Whether items must be acknowledged. An item is delivered again if its
                consumer dies before acknowledging it.

        Returns:
            The `Queue`. Annotate it as `Queue[item type]` for type checkers.

        Raises:
            UsageError: If an argument is invalid or differs from that of the existing queue.
        """
        from dsm_native.sync.locks import agree
        from dsm_native.sync.queues import MAXSIZE_MAX, Queue

        capacity = (
            None if maxsize is None else max(0, check_count("maxsize", maxsize, -1, MAXSIZE_MAX))
        )
        opened = Queue(self._handle, check_object_name(name), capacity or 0, bool(acknowledge))
        stored = bool(opened.acknowledge)
        agree("queue", name, maxsize=(capacity, opened.maxsize), acknowledge=(acknowledge, stored))
        opened._remove_orphans()
        return opened

    def channel(self, name: str, history: Count | None = None, _read: int | None = None) -> Channel:
        """Open or create a broadcast channel. Every reader receives every later message.

        Writers never wait for readers.

        Args:
            name: The channel's name, 1 to 64 bytes.
            history: The number of messages retained. Defaults to 1,024. A reader that falls further
                behind gets `MessagesLostError`.

        Returns:
            A `Channel` with its own read position.
        """
        from dsm_native.sync.channels import open_channel

        return open_channel(self._handle, name, history, _read)

    def counter(self, name: str) -> Counter:
        """Open an atomic counter, or create it with the value 0.

        Args:
            name: The counter's name, 1 to 64 bytes.

        Returns:
            The `Counter`.
        """
        from dsm_native.sync.atomics import Counter

        return Counter(self._handle, check_object_name(name))

    def atomic(
        self, name: str, dtype: Any = None, shape: Count | tuple[Count, ...] | None = None
    ) -> AtomicArray:
        """Open an array of atomic numbers, or create it filled with zeros.

        Args:
            name: The array's name, 1 to 64 bytes.
            dtype: The type of the numbers. Defaults to "int64".
            shape: The shape. Defaults to `()`, a single number.

        Returns:
            The `AtomicArray`.

        Raises:
            UsageError: If an argument is invalid or differs from that of the existing array.
        """
        from dsm_native.sync.atomics import open_atomic

        return open_atomic(self._handle, name, dtype, shape)
