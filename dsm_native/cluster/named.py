"""What a cluster shares by kind and name: locks, semaphores, queues, counters and their like.

A part of `Cluster` in a file of its own. Names of different kinds do not meet: the lock "a" and the
event "a" are two objects. Each is made by whoever opens it first. It stays while a process has it
open or it holds something; `delete` gives its name back at once. Channels stay for good.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import check_count, check_object_name
from dsm_native._native.handle import Handle
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native.sync.atomics import AtomicArray, Counter
    from dsm_native.sync.barriers import Barrier
    from dsm_native.sync.channels import Channel
    from dsm_native.sync.locks import Condition, Event, Lock, Semaphore
    from dsm_native.sync.queues import Queue


class NamedObjects:
    """The methods of `Cluster` that open an object of synchronisation by name."""

    _handle: Handle

    def lock(self, name: str, reentrant: bool | None = None) -> Lock:
        """The lock of that name, made (not re-entrant by default) if there is none; see `Lock`.

        Objects of synchronisation are found by kind and name (a str of 1 to 64 bytes). A name is
        free again once no process has its object open and that holds nothing: no item, no owner, no
        flag that is set, no number that was given. Until then, settings that differ from those of
        the object raise UsageError; left out, they are taken from it.
        """
        from dsm_native.sync.locks import Lock, agree

        lock = Lock(self._handle, check_object_name(name), bool(reentrant))
        agree("lock", name, reentrant=(reentrant, lock.reentrant))
        return lock

    def semaphore(
        self, name: str, value: int | None = None, bounded: bool | None = None
    ) -> Semaphore:
        """The semaphore of that name, made with `value` permits (default 1); see `Semaphore`."""
        from dsm_native._native.lock import PERMITS_MAX
        from dsm_native.sync.locks import Semaphore, agree

        first = 1 if value is None else check_count("value", value, 0, PERMITS_MAX)
        made = Semaphore(self._handle, check_object_name(name), first, bool(bounded))
        has, is_bounded = made.settings[:2]
        agree("semaphore", name, value=(value, has), bounded=(bounded, bool(is_bounded)))
        return made

    def barrier(
        self,
        name: str,
        parties: int,
        action: Callable[[], object] | None = None,
        timeout: float | None = None,
    ) -> Barrier:
        """The barrier of that name for so many parties (threads of any processes).

        action and timeout, the default of its waits in seconds, are those of this handle: see
        `Barrier`.
        """
        from dsm_native._native.rendezvous import PARTIES_MAX
        from dsm_native.sync.barriers import Barrier
        from dsm_native.sync.locks import agree

        check_count("parties", parties, 1, PARTIES_MAX)
        if action is not None and not callable(action):
            raise UsageError(f"action must be a callable or None, not {action!r}")
        made = Barrier(self._handle, check_object_name(name), parties, action, timeout)
        agree("barrier", name, parties=(parties, made.parties))
        return made

    def event(self, name: str) -> Event:
        """The event of that name, made with its flag not set."""
        from dsm_native.sync.locks import Event

        return Event(self._handle, check_object_name(name))

    def condition(self, name: str | Lock, lock: Lock | None = None) -> Condition:
        """The condition of that name, or of a lock (then named after it).

        Without a lock, it goes with the re-entrant lock of its own name.
        """
        from dsm_native.sync.locks import Condition, Lock

        if isinstance(name, Lock):
            if lock is not None:
                raise UsageError("give a name and a lock, or a lock alone")
            lock = name
            name = lock.name
        if lock is None:
            lock = self.lock(name, True)
        if lock.handle is not self._handle and lock.handle.name != self._handle.name:
            raise UsageError(f"lock {lock.name!r} belongs to cluster {lock.handle.name!r}")
        return Condition(self._handle, check_object_name(name), lock)

    def queue(
        self, name: str, maxsize: int | None = None, acknowledge: bool | None = None
    ) -> Queue:
        """The queue of that name. maxsize as `queue.Queue` has it: 0, the default, is no bound.

        acknowledge: items must be acknowledged; those that a process took and did not acknowledge
        before it died are delivered again. See `Queue`.
        """
        from dsm_native.sync.locks import agree
        from dsm_native.sync.queues import MAXSIZE_MAX, Queue

        room = None if maxsize is None else max(0, check_count("maxsize", maxsize, -1, MAXSIZE_MAX))
        made = Queue(self._handle, check_object_name(name), room or 0, bool(acknowledge))
        has = bool(made.acknowledge)
        agree("queue", name, maxsize=(room, made.maxsize), acknowledge=(acknowledge, has))
        made.remove_orphans()
        return made

    def channel(self, name: str, history: int | None = None, _read: int | None = None) -> Channel:
        """A broadcast of that name: each reader gets each message that is put from now on.

        history: how many messages are kept, default 1,024. Writers wait for no reader; who falls
        further behind than that gets MessagesLostError. Each call returns a reader of its own; see
        `Channel`.
        """
        from dsm_native.sync.channels import open_channel

        return open_channel(self._handle, name, history, _read)

    def counter(self, name: str) -> Counter:
        """The counter of that name, made with value 0; see `Counter`."""
        from dsm_native.sync.atomics import Counter

        return Counter(self._handle, check_object_name(name))

    def atomic(
        self, name: str, dtype: Any = None, shape: int | tuple[int, ...] | None = None
    ) -> AtomicArray:
        """The array of atomic numbers of that name, made with zeros; see `AtomicArray`.

        dtype: default "int64". shape: default (), one number.
        """
        from dsm_native.sync.atomics import open_atomic

        return open_atomic(self._handle, name, dtype, shape)
