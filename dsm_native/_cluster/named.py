"""The methods of `Cluster` that open named synchronization primitives.

Each kind has its own namespace: the lock "a" and the event "a" are two objects. The first process
to open an object creates it. It exists while a process has it open or it holds state, and `delete`
frees its name at once.

A number that people tune takes the value that the newest call passes, and the change is logged. A
setting that fixes the structure is refused if it differs. Unpickling changes no setting.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import check_count, check_object_name
from dsm_native._cluster.state import ClusterState
from dsm_native._native.cluster.members import limit_dead_holders
from dsm_native._native.parsing import Count, Duration, Size
from dsm_native._store.health.log import log_setting
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native._native.primitives.sync import SyncCore
    from dsm_native._store.sync.atomics import AtomicArray, Counter
    from dsm_native._store.sync.barriers import Barrier
    from dsm_native._store.sync.channels import Channel
    from dsm_native._store.sync.locks import Condition, Event, Lock, Semaphore
    from dsm_native._store.sync.queues import Queue


class NamedObjects(ClusterState):
    """The methods of `Cluster` that open a synchronization primitive by name."""

    def _retune(self, opened: SyncCore, setting: str, limit: int) -> None:
        from dsm_native._native.primitives.sync_limit import set_limit

        if (previous := set_limit(opened, limit)) != limit:
            log_setting(self._handle.name, f"the {setting} {opened.name!r}", previous, limit)

    def lock(self, name: str, reentrant: bool | None = None) -> Lock:
        """Open or create a lock that all attached processes share.

        Synchronization primitives are identified by kind and name. A name becomes free when no
        process has the object open and it holds no state, such as an item, an owner, a set flag or
        an assigned number. Until then, an omitted setting is taken from the existing object.

        Args:
            name: The lock's name, 1 to 255 bytes.
            reentrant: Whether the holder may acquire it again. Defaults to False.

        Returns:
            The `Lock`.

        Raises:
            UsageError: If the name is invalid, or a setting differs from that of the existing lock.
        """
        from dsm_native._store.sync.locks import Lock, agree

        lock = Lock(self._handle, check_object_name(name), bool(reentrant))
        agree("lock", name, self._handle, reentrant=(reentrant, lock.reentrant))
        return lock

    def forget_dead_holders(self, after: Count | None) -> None:
        """Limit the memory of locks whose holders died and whose names are never used again.

        By default, a lock or key lock is stored until the next holder has learned of the death.
        The limit applies to all processes until the cluster stops. Checkpoints do not store it.

        Args:
            after: An unused lock may be freed once this many other processes have died with locks.
                Its next holder then learns of no death. None restores the default.

        Raises:
            UsageError: If `after` is neither None nor a positive integer.
        """
        limit = 0 if after is None else check_count("after", after, 1, 1 << 62)
        limit_dead_holders(self._handle, limit)

    def semaphore(
        self, name: str, value: Count | None = None, bounded: bool | None = None
    ) -> Semaphore:
        """Open or create a semaphore.

        Args:
            name: The semaphore's name, 1 to 255 bytes.
            value: The number of permits. Defaults to 1. Another value than before changes the limit
                of the existing semaphore for all processes, and revokes no permit that is held.
            bounded: Whether a process may release only its own permits, which then return whenever
                it ends. Defaults to False. See `Semaphore`.

        Returns:
            The `Semaphore`.

        Raises:
            UsageError: If an argument is invalid, or the existing semaphore differs in `bounded`.
        """
        from dsm_native._native.primitives.lock import PERMITS_MAX

        permits = 1 if value is None else check_count("value", value, 0, PERMITS_MAX)
        opened = self._open_semaphore(name, permits, bounded)
        if value is not None:
            self._retune(opened, "limit of semaphore", permits)
        return opened

    def _open_semaphore(self, name: str, permits: int, bounded: bool | None) -> Semaphore:
        from dsm_native._store.sync.locks import Semaphore, agree

        opened = Semaphore(self._handle, check_object_name(name), permits, bool(bounded))
        agree("semaphore", name, self._handle, bounded=(bounded, bool(opened._settings[1])))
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
            name: The barrier's name, 1 to 255 bytes.
            parties: The number of threads that must arrive.
            action: Called before the parties are released. It applies only to this handle.
            timeout: The default timeout of this handle's waits, in seconds.

        Returns:
            The `Barrier`.

        Raises:
            UsageError: If an argument is invalid, or the existing barrier has other `parties`.
        """
        from dsm_native._native.primitives.rendezvous import PARTIES_MAX
        from dsm_native._store.sync.barriers import Barrier
        from dsm_native._store.sync.locks import agree

        parties = check_count("parties", parties, 1, PARTIES_MAX)
        if action is not None and not callable(action):
            raise UsageError(f"action must be a callable or None, not {action!r}")
        opened = Barrier(self._handle, check_object_name(name), parties, action, timeout)
        agree("barrier", name, self._handle, parties=(parties, opened.parties))
        return opened

    def event(self, name: str) -> Event:
        """Open an event, or create it with its flag cleared.

        Args:
            name: The event's name, 1 to 255 bytes.

        Returns:
            The `Event`.
        """
        from dsm_native._store.sync.locks import Event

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
        from dsm_native._store.sync.locks import Condition, Lock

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
        self,
        name: str,
        maxsize: Count | None = None,
        acknowledge: bool | None = None,
        *,
        replication_factor: Count | None = None,
    ) -> Queue:
        """Open or create a first-in, first-out queue. An omitted setting stays as it was.

        Args:
            name: The queue's name, 1 to 255 bytes.
            maxsize: The most items that it holds. The default, 0, means no limit. Another value
                than before changes the existing queue for all processes, and discards no item.
            acknowledge: Whether items must be acknowledged. An item is delivered again if its
                consumer dies before acknowledging it.
            replication_factor: Replicas of each large item, at most the cluster's, which is the
                default. With 1, a put copies the item only once.

        Returns:
            The `Queue`. Annotate it as `Queue[item type]` for type checkers.

        Raises:
            UsageError: If an argument is invalid, or the existing queue differs in `acknowledge` or
                `replication_factor`.
        """
        from dsm_native._store.sync.queues import MAXSIZE_MAX

        capacity = (
            0 if maxsize is None else max(0, check_count("maxsize", maxsize, -1, MAXSIZE_MAX))
        )
        if (replicas := replication_factor) is not None:
            replicas = check_count("replication_factor", replicas, 1, self._handle.replicas)
        return self._open_queue(name, capacity, acknowledge, maxsize is not None, replicas)

    def _open_queue(
        self,
        name: str,
        maxsize: int,
        acknowledge: bool | None,
        retunes: bool = False,
        replicas: int | None = None,
    ) -> Queue:
        """Unless it `retunes`, as for a pickled handle, `maxsize` applies only to a new queue."""
        from dsm_native._store.sync import queue_settings
        from dsm_native._store.sync.locks import agree
        from dsm_native._store.sync.queues import Queue

        handle, name = self._handle, check_object_name(name)
        stored = queue_settings.read_settings(handle, name) or (maxsize, False, 0)
        acknowledges = stored[1] if acknowledge is None else bool(acknowledge)
        bound = maxsize if retunes else stored[0]
        opened: Queue = Queue(handle, name, bound, acknowledges, replicas or stored[2])
        agree(
            "queue",
            name,
            handle,
            acknowledge=(acknowledge, bool(opened.acknowledge)),
            replication_factor=(replicas, opened.replication_factor),
        )
        opened._remove_orphans()
        if retunes:
            self._retune(opened, "maxsize of queue", maxsize)
        settings = opened.maxsize, bool(opened.acknowledge), opened._settings[2]
        queue_settings.write_settings(handle, name, *settings)
        return opened

    def channel(
        self,
        name: str,
        history: Count | None = None,
        *,
        max_bytes: Size | None = None,
        replication_factor: Count | None = None,
        ttl: Duration | None = None,
        after: Count | None = None,
    ) -> Channel:
        """Open or create a broadcast channel, in which every reader receives every message.

        Writers never wait for readers. A channel drops its oldest messages at its bounds, or when
        the store is full, but never the newest. A reader that needs one gets `MessagesLostError`.
        Another `history`, `max_bytes` or `ttl` than before changes the channel for all processes.

        Args:
            name: The channel's name, 1 to 255 bytes.
            history: The most messages retained. Defaults to 1,024.
            max_bytes: The most bytes retained, such as "64M". It counts one replica, and about 64
                bytes for each large message. The replicas of all channels without it share a
                quarter of /dev/shm or of the memory limit.
            replication_factor: Replicas of each message, at most the cluster's, which is the
                default.
            ttl: Seconds after which the channel and its messages are freed, counted from when the
                last handle was dropped. Defaults to never, as does `math.inf`.
            after: The number of the last message that the reader has already seen, as returned by
                `Channel.put` or `Channel.position`. 0 starts with the oldest retained message. By
                default, the reader gets only later messages.

        Returns:
            A `Channel` with its own read position.

        Raises:
            UsageError: If an argument is invalid, if the existing channel has another
                `replication_factor`, if the channel has no message `after` yet, or if `after` is
                from before the cluster was restarted from a checkpoint.
        """
        from dsm_native._store.sync import channels
        from dsm_native._store.sync.locks import agree

        handle, replicas = self._handle, replication_factor
        history, ttl_ms = channels.parse_history(history), channels.parse_ttl(ttl)
        bound = channels.parse_max_bytes(max_bytes)
        if replicas is not None:
            replicas = check_count("replication_factor", replicas, 1, handle.replicas)
        after = None if after is None else check_count("after", after, 0, channels.POSITION_MAX)
        opened = channels.open_public_channel(handle, name, history, ttl_ms, bound, replicas)
        agree("channel", name, handle, replication_factor=(replicas, opened.replication_factor))
        for setting, values in opened._retune(history, ttl_ms, bound).items():
            log_setting(handle.name, f"the {setting} of channel {name!r}", *values)
        if after is not None:
            opened._start_after(after)
        return opened

    def _open_channel(
        self,
        name: str,
        history: int,
        position: int,
        ttl: float | None = None,
        max_bytes: int | None = None,
        replicas: int | None = None,
    ) -> Channel:
        from dsm_native._store.sync.channels import open_public_channel, parse_ttl

        handle = self._handle
        replicas = replicas and min(replicas, handle.replicas)  # the cluster may be a new one
        opened = open_public_channel(handle, name, history, parse_ttl(ttl), max_bytes, replicas)
        opened._continue_at(position)
        return opened

    def counter(self, name: str) -> Counter:
        """Open an atomic counter, or create it with the value 0.

        Args:
            name: The counter's name, 1 to 255 bytes.

        Returns:
            The `Counter`.
        """
        from dsm_native._store.sync.atomics import Counter

        return Counter(self._handle, check_object_name(name))

    def atomic(
        self, name: str, dtype: Any = None, shape: Count | tuple[Count, ...] | None = None
    ) -> AtomicArray:
        """Open an array of atomic numbers, or create it filled with zeros.

        Args:
            name: The array's name, 1 to 255 bytes.
            dtype: The type of the numbers. Defaults to "int64".
            shape: The shape. Defaults to `()`, a single number.

        Returns:
            The `AtomicArray`.

        Raises:
            UsageError: If an argument is invalid or differs from that of the existing array.
        """
        from dsm_native._store.sync.atomics import open_atomic

        return open_atomic(self._handle, name, dtype, shape)
