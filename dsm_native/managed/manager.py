"""`Manager`: what `multiprocessing.Manager()` returns, without a process in the middle.

Lists and dictionaries are objects of a cluster, locks and queues its own. So each call costs some
microseconds, all processes work at once, and whoever is killed takes nothing along.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterable
from typing import Any

from dsm_native.attached import PRIVATE
from dsm_native.cluster.cluster import Cluster
from dsm_native.cluster.opening import open as open_cluster
from dsm_native.managed.dicts import DictProxy
from dsm_native.managed.lists import ListProxy
from dsm_native.managed.pool import Pool
from dsm_native.managed.proxy import managed_region
from dsm_native.managed.values import ArrayProxy, NamespaceProxy, ValueProxy
from dsm_native.sync import barriers, locks, queues

_RUN = secrets.token_hex(4)


def _name() -> str:
    return f"managed{secrets.token_hex(8)}"


class Manager:
    """As `multiprocessing.Manager()`: makes objects that processes share.

    They may be passed to processes, tasks and each other, in whatever way, and stay until the
    manager's cluster ends. cluster: where they are; default: one that all managers of this process
    share, with no process in it, which ends when each was shut down and no other process uses it.
    """

    def __init__(self, cluster: Cluster | None = None) -> None:
        self._given = cluster
        self._cluster = cluster or open_cluster(f"manager{os.getpid()}.{_RUN}{PRIVATE}")
        self._region = managed_region(self._cluster._handle)

    # Their names there, types of objects among them.
    # ruff: noqa: N802

    def list(self, sequence: Iterable[Any] = (), /) -> ListProxy:
        """A shared list."""
        return ListProxy._made(self._region, sequence)  # type: ignore[no-any-return]

    def dict(self, items: Any = (), /, **more: Any) -> DictProxy:
        """A shared dictionary."""
        return DictProxy._made(self._region, items, more)  # type: ignore[no-any-return]

    def Namespace(self, **attributes: Any) -> NamespaceProxy:
        """An object whose attributes are shared."""
        return NamespaceProxy._made(self._region, attributes)  # type: ignore[no-any-return]

    def Value(self, typecode: Any, value: Any, lock: Any = True) -> ValueProxy:
        """One shared value; typecode and lock say nothing here, nor do they there."""
        return ValueProxy._made(self._region, value)  # type: ignore[no-any-return]

    def Array(self, typecode: str, sequence: Iterable[Any], lock: Any = True) -> ArrayProxy:
        """Shared numbers of a type of `array.array`. For large ones take `Cluster.array`."""
        return ArrayProxy(self._region, typecode, sequence)

    def Queue(self, maxsize: int = 0) -> queues.Queue:
        """A queue as `queue.Queue`."""
        return self._cluster.queue(_name(), maxsize if maxsize > 0 else None)

    JoinableQueue = Queue

    def Lock(self) -> locks.Lock:
        """A lock as `threading.Lock`, which its owner alone gives back, or loses by dying."""
        return self._cluster.lock(_name())

    def RLock(self) -> locks.Lock:
        """A lock that its owner may take again."""
        return self._cluster.lock(_name(), reentrant=True)

    def Semaphore(self, value: int = 1) -> locks.Semaphore:
        """A semaphore; permits of whoever dies return."""
        return self._cluster.semaphore(_name(), value)

    def BoundedSemaphore(self, value: int = 1) -> locks.Semaphore:
        """One that never has more permits than at first."""
        return self._cluster.semaphore(_name(), value, bounded=True)

    def Condition(self, lock: locks.Lock | None = None) -> locks.Condition:
        """A condition, by default with a re-entrant lock of its own."""
        return self._cluster.condition(_name(), lock)

    def Event(self) -> locks.Event:
        """A flag to wait for."""
        return self._cluster.event(_name())

    def Barrier(
        self,
        parties: int,
        action: Callable[[], object] | None = None,
        timeout: float | None = None,
    ) -> barriers.Barrier:
        """A barrier, which breaks when a party dies."""
        return self._cluster.barrier(_name(), parties, action, timeout)

    def Pool(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
    ) -> Pool:
        """A pool: nodes of its own, or those of the cluster that this manager was given."""
        given = self._given
        return Pool(processes, initializer, initargs, maxtasksperchild, cluster=given)

    # ---- its end ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Nothing: there is no process to start."""

    def shutdown(self) -> None:
        """What it made is no longer for this process."""
        if self._given is None:
            self._cluster.close()

    def join(self, timeout: float | None = None) -> None:
        """Nothing: there is no process to wait for."""

    def __enter__(self) -> Manager:
        return self

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
