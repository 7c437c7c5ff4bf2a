"""`Manager`: the interface of `multiprocessing.Manager()`, without a server process.

Lists, sets and dictionaries are stored in a cluster, and locks and queues are the cluster's own.
All processes access them directly and concurrently. A killed process loses no completed change.
"""

from __future__ import annotations

import operator
import secrets
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, cast

from dsm_native._base.validation import check_name
from dsm_native._cluster.cluster import Cluster
from dsm_native._managers.dicts import DictProxy
from dsm_native._managers.lists import ListProxy
from dsm_native._managers.proxy import managed_region
from dsm_native._managers.sets import SetProxy
from dsm_native._managers.values import ArrayProxy, NamespaceProxy, ValueProxy
from dsm_native._native.parsing import Count, Duration
from dsm_native._store.attached import reattach
from dsm_native._store.sync import barriers, locks, queues
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native._cluster.pools.pool import Pool


def new_name() -> str:
    """Return a name that no other primitive has."""
    return f"managed{secrets.token_hex(8)}"


class Manager:
    """Creates objects that processes share, as `multiprocessing.Manager()` does.

    The objects can be passed to processes and tasks, and stored in each other. They exist until
    the cluster stops.

    Args:
        cluster: The cluster that stores the objects, or its name.

    Raises:
        UsageError: If there is no cluster. `dsm_native.mp.Manager()` needs none.
    """

    def __init__(self, cluster: Cluster | str | None = None) -> None:
        if isinstance(cluster, str):
            cluster = cast(Cluster, reattach(check_name(cluster)))
        if not isinstance(cluster, Cluster):
            raise UsageError(
                "cannot create a dsm.Manager without a cluster: use dsm_native.mp.Manager(), or "
                "pass the cluster that should store the objects"
            )
        self._cluster = cluster
        self._region = managed_region(self._cluster._handle)

    # The method names are those of `multiprocessing`.
    # ruff: noqa: N802

    def list(self, sequence: Iterable[Any] = (), /) -> ListProxy:
        """Create a shared list.

        Args:
            sequence: The initial items.

        Returns:
            A picklable proxy with the interface of `list`.
        """
        return ListProxy._create(self._region, sequence)  # type: ignore[no-any-return]

    def dict(self, items: Any = (), /, **more: Any) -> DictProxy:
        """Create a shared dictionary.

        Args:
            items: A mapping, or an iterable of (key, value) pairs.
            **more: Further items with string keys.

        Returns:
            A picklable proxy with the interface of `dict`.
        """
        return DictProxy._create(self._region, items, more)  # type: ignore[no-any-return]

    def set(self, members: Iterable[Any] = (), /) -> SetProxy:
        """Create a shared set.

        Args:
            members: The initial members.

        Returns:
            A picklable proxy with the interface of `set`.
        """
        return SetProxy._create(self._region, members)  # type: ignore[no-any-return]

    def Namespace(self, **attributes: Any) -> NamespaceProxy:
        """Create an object whose attributes are shared.

        Returns:
            A picklable proxy whose initial attributes are the keyword arguments.
        """
        return NamespaceProxy._create(self._region, attributes)  # type: ignore[no-any-return]

    def Value(self, typecode: Any, value: Any, lock: Any = True) -> ValueProxy:
        """Create a shared value.

        Args:
            typecode: Ignored, as in `multiprocessing`.
            value: The initial value.
            lock: Ignored, as in `multiprocessing`.

        Returns:
            A picklable proxy with the attribute `value`.
        """
        return ValueProxy._create(self._region, value)  # type: ignore[no-any-return]

    def Array(self, typecode: str, sequence: Iterable[Any], lock: Any = True) -> ArrayProxy:
        """Create a shared `array.array`. Use `Cluster.array` for large arrays.

        Args:
            typecode: A type code of the `array` module.
            sequence: The initial elements.
            lock: Ignored, as in `multiprocessing`.

        Returns:
            A picklable proxy of fixed length.
        """
        return ArrayProxy(self._region, typecode, sequence)

    def Queue(self, maxsize: Count = 0) -> queues.Queue:
        """Create a queue with the interface of `queue.Queue`.

        Args:
            maxsize: The most items that the queue holds. 0 means no limit.
        """
        return self._cluster.queue(new_name(), maxsize if operator.index(maxsize) > 0 else None)

    JoinableQueue = Queue

    def Lock(self) -> locks.Lock:
        """Create a lock. Only the holding process can release it, and it is freed if that dies."""
        return self._cluster.lock(new_name())

    def RLock(self) -> locks.Lock:
        """Create a lock that its owner can acquire repeatedly."""
        return self._cluster.lock(new_name(), reentrant=True)

    def Semaphore(self, value: Count = 1) -> locks.Semaphore:
        """Create a semaphore. It treats the permits of an ended process as `Semaphore` does.

        Args:
            value: The initial number of permits.
        """
        return self._cluster.semaphore(new_name(), value)

    def BoundedSemaphore(self, value: Count = 1) -> locks.Semaphore:
        """Create a semaphore that never has more than `value` permits."""
        return self._cluster.semaphore(new_name(), value, bounded=True)

    def Condition(self, lock: locks.Lock | None = None) -> locks.Condition:
        """Create a condition variable, by default with its own reentrant lock."""
        return self._cluster.condition(new_name(), lock)

    def Event(self) -> locks.Event:
        """Create an event that is not set."""
        return self._cluster.event(new_name())

    def Barrier(
        self,
        parties: Count,
        action: Callable[[], object] | None = None,
        timeout: Duration | None = None,
    ) -> barriers.Barrier:
        """Create a barrier, which breaks when a party dies.

        Args:
            parties: The number of callers that must wait.
            action: Called by the last party to arrive, before the others continue.
            timeout: The default timeout of `wait`, in seconds.
        """
        return self._cluster.barrier(new_name(), parties, action, timeout)

    def Pool(
        self,
        processes: Count | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: Count | None = None,
    ) -> Pool:
        """Create a pool on the nodes of the manager's cluster.

        Args:
            processes: The most calls that run at once.
            initializer: Runs once in each worker, before its first task.
            initargs: The arguments of `initializer`.
            maxtasksperchild: The number of tasks after which a worker is replaced.
        """
        from dsm_native._cluster.pools.pool import Pool  # it is slow to import

        return Pool(processes, initializer, initargs, maxtasksperchild, cluster=self._cluster)

    # ---- shutdown --------------------------------------------------------------------------------

    def start(self) -> None:
        """Do nothing, because there is no server process."""

    def shutdown(self) -> None:
        """Do nothing, because the objects belong to the cluster, which stays open."""

    def join(self, timeout: Duration | None = None) -> None:
        """Do nothing, because there is no server process."""

    def __enter__(self) -> Manager:
        return self

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
