"""The manager of `dsm_native.mp`. All managers of a process share one private cluster."""

from __future__ import annotations

import array
import contextlib
import math
import multiprocessing
import os
import secrets
import sys
from collections.abc import Callable, Iterable
from multiprocessing import managers, util
from multiprocessing.context import BaseContext
from multiprocessing.pool import Pool
from typing import Any, NoReturn

from dsm_native._base.lifetime.stale_segments import MP_PRIVATE, MP_STORE_FILE
from dsm_native._base.per_process import PerProcess
from dsm_native._base.standard_streams import fill_closed_streams
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.opening import open as open_cluster
from dsm_native._managers import manager
from dsm_native._managers.owned import primitives, semaphores
from dsm_native._managers.owned.dicts import DictProxy, NamespaceProxy, SetProxy
from dsm_native._managers.owned.lists import ArrayProxy, ListProxy, ValueProxy
from dsm_native._managers.owned.owner import Owner, find_owner
from dsm_native._native.parsing import Count, Duration
from dsm_native._native.weak_set import WeakSet
from dsm_native._store.sync import locks
from dsm_native._tasks.nodes.launch import lacks_interpreter
from dsm_native.exceptions import ClosedError, SystemCallError, UsageError
from dsm_native.mp._private_members import declare_absent

# The method names are those of `multiprocessing`, and the base class has the docstrings.
# ruff: noqa: N802, D102

_StandardManager: Any = managers.SyncManager
_exit_hooks: PerProcess[dict[int, util.Finalize]] = PerProcess(dict)
_RUN = secrets.token_hex(4)


def _can_guard_hold_file() -> bool:
    """Return whether any child could open a store file (csrc/mem/store_file.h) through the guard.

    A child needs that if its parent has exited or changed its user. /proc hides the descriptors of
    a guard whose real and effective ids differ.
    """
    return not lacks_interpreter() and (os.getuid(), os.getgid()) == (os.geteuid(), os.getegid())


def _open_private() -> Cluster:
    """Open the cluster of this process's `mp` managers. It has no node that could fail."""
    stem = f"manager{os.getpid()}.{_RUN}"
    if _can_guard_hold_file():
        with contextlib.suppress(SystemCallError):  # a sandbox may refuse the memory file
            return open_cluster(stem + MP_STORE_FILE)
    return open_cluster(stem + MP_PRIVATE, replication_factor=1)


class Manager(manager.Manager, _StandardManager):  # type: ignore[misc]
    """A `SyncManager` without a server process. An object ends with its last proxy."""

    def __init__(self, context: BaseContext) -> None:
        fill_closed_streams()
        super().__init__(_open_private())
        self._context, self._pid = context, os.getpid()
        self._pools: WeakSet[Pool] = WeakSet()
        self._owner = Owner.create(self._region)
        self._at_exit = _register_exit_hook(self._owner)
        # Programs derive a worker's number from its name, and the standard server uses one up.
        context.Process()  # type: ignore[attr-defined]

    def list(self, sequence: Iterable[Any] = (), /) -> ListProxy:
        return ListProxy._build(self._owner, sequence)

    def dict(self, items: Any = (), /, **more: Any) -> DictProxy:
        return DictProxy._build(self._owner, items, more)

    def set(self, members: Iterable[Any] = (), /) -> SetProxy:
        return self.dict(dict.fromkeys(members))._recast(SetProxy)

    def Namespace(self, **attributes: Any) -> NamespaceProxy:
        return self.dict(attributes)._recast(NamespaceProxy)

    def Value(self, typecode: Any, value: Any, lock: Any = True) -> ValueProxy:
        proxy = ValueProxy._allocate(self._owner)
        proxy.set(value)
        return proxy

    def Array(self, typecode: str, sequence: Iterable[Any], lock: Any = True) -> ArrayProxy:
        return self.list(array.array(typecode, sequence))._recast(ArrayProxy, typecode)

    def Queue(self, maxsize: Count = 0) -> primitives.Queue:
        if isinstance(maxsize, float):  # the standard queue only compares it with its length
            maxsize = math.ceil(maxsize) if 0 < maxsize < math.inf else 0
        named = super().Queue(maxsize)
        hold = self._owner.adopt(primitives.Queue, named.name)
        return primitives.Queue(self._owner, hold, named.name, named.maxsize, False)

    JoinableQueue = Queue

    def Lock(self) -> primitives.Lock:
        return primitives.Lock(self._owner, None, manager.new_name(), False)

    def RLock(self) -> primitives.Lock:
        return primitives.Lock(self._owner, None, manager.new_name(), True)

    def Semaphore(self, value: Count = 1) -> semaphores.Semaphore:
        """Create a semaphore with `value` permits, which any process may release."""
        return semaphores.Semaphore._build(self._owner, value, is_bounded=False)

    def BoundedSemaphore(self, value: Count = 1) -> semaphores.Semaphore:
        return semaphores.Semaphore._build(self._owner, value, is_bounded=True)

    def Condition(self, lock: locks.Lock | None = None) -> primitives.Condition:
        named = super().Condition(self.RLock() if lock is None else lock)
        return primitives.Condition(self._owner, None, named.name, named.lock)

    def Event(self) -> primitives.Event:
        name = manager.new_name()
        return primitives.Event(self._owner, self._owner.adopt(primitives.Event, name), name)

    def Barrier(
        self,
        parties: Count,
        action: Callable[[], object] | None = None,
        timeout: Duration | None = None,
    ) -> primitives.Barrier:
        named = super().Barrier(parties, action, timeout)
        hold = self._owner.adopt(primitives.Barrier, named.name)
        return primitives.Barrier(self._owner, hold, named.name, named.parties, action, timeout)

    def Pool(self, *args: Any, **kwargs: Any) -> Pool:  # type: ignore[override]
        """Create a pool with the arguments of `dsm_native.mp.Pool`.

        Raises:
            RemoteError: If the pool cannot be created, as the standard manager does.
        """
        try:
            pool = self._context.Pool(*args, **kwargs)
        except Exception as error:
            raise managers.RemoteError(repr(error)) from error
        self._pools.add(pool)
        return pool

    def _create(self, typeid: str, /, *args: Any, **kwargs: Any) -> NoReturn:
        """Refuse a registered type. Each method that `register` adds calls this first."""
        raise UsageError(
            f"cannot create a {typeid!r}: the manager of dsm_native.mp has no server process, so "
            "it does not support register(); share the object as an actor with "
            "dsm.open(name).actor(...), or use the standard library's manager"
        )

    def shutdown(self) -> None:
        """Terminate the manager's pools, free its objects, and make every wait on them fail.

        A second call does nothing, and neither does a call in a forked child.
        """
        if os.getpid() != self._pid or not self._at_exit.still_active():
            return
        self._at_exit.cancel()
        try:
            for pool in list(self._pools):
                pool.terminate()
            with contextlib.suppress(ClosedError):
                self._owner.end()
        finally:
            self._cluster.close()


def _register_exit_hook(owner: Owner) -> util.Finalize:
    """Register `_release_children`. Now and then, cancel that for the managers that have ended."""
    hooks = _exit_hooks.get()
    if len(hooks).bit_count() == 1:
        for number, hook in hooks.copy().items():
            if number not in owner.region:
                hook.cancel()
                hooks.pop(number, None)
    arguments = owner.cluster_name, owner.number
    hook = hooks[owner.number] = util.Finalize(None, _release_children, arguments, exitpriority=0)
    return hook


def _has_uncaught_exception() -> bool:
    """Return whether the script or the target of this `Process` has raised one."""
    error = sys.exception()  # it may also be one that the parent was handling at the fork
    if isinstance(error, Exception) and error.__traceback__ is not None:
        return error.__traceback__.tb_frame.f_globals is vars(multiprocessing.process)
    return hasattr(sys, "last_value") and multiprocessing.parent_process() is None


def _release_children(cluster_name: str, number: int) -> None:
    """Run at exit, before the process joins children that may be waiting for it.

    After an uncaught exception, the manager shuts down. Otherwise the children may finish.
    """
    if multiprocessing.active_children():
        with contextlib.suppress(ClosedError):
            owner = find_owner(cluster_name, number)
            owner.check()
            if _has_uncaught_exception():
                owner.end()
            else:
                owner.abandon()


declare_absent(Manager, extra=("_process",))
declare_absent(ArrayProxy, DictProxy, ListProxy, SetProxy, ValueProxy, semaphores.Semaphore)
declare_absent(*primitives.Primitive.__subclasses__())
