"""A replacement for `multiprocessing.context`, whose contexts create our pools, queues and pipes.

The processes and the default start method are those of the standard library.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable, Iterable
from multiprocessing import context as standard

from dsm_native._native.upstream import repairing_locks

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from dsm_native._native.parsing import Count, Duration, Size
    from dsm_native.mp import _executor as executor
    from dsm_native.mp import _manager as manager
    from dsm_native.mp import pool


class Context(standard.BaseContext):
    """The base class of the contexts that `get_context` returns."""

    # The method names are those of `multiprocessing`.
    # ruff: noqa: N802

    if TYPE_CHECKING:
        Process: Any

    def get_context(self, method: str | None = None) -> Context:  # type: ignore[override]
        """Return the context of a start method, by default the current one.

        Raises:
            ValueError: If the method is unknown.
        """
        if method is None:
            return self
        # The program may have assigned this method to `multiprocessing.get_context`.
        context: Any = _CONTEXTS.get(method) or super().get_context(method)
        return context  # type: ignore[no-any-return]

    def Pool(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        *,
        retries: Count = 0,
        task_timeout: Duration | None = None,
        memory_limit: Size | None = None,
        threads_per_worker: Count | None = None,
    ) -> pool.Pool:
        """Create a `dsm_native.mp.pool.Pool`, which describes the arguments."""
        with repairing_locks():
            from dsm_native.mp.pool import Pool

        args = processes, initializer, initargs, maxtasksperchild, self.get_context()
        return Pool(
            *args,
            retries=retries,
            task_timeout=task_timeout,
            memory_limit=memory_limit,
            threads_per_worker=threads_per_worker,
        )

    def ProcessPoolExecutor(
        self, max_workers: int | None = None, mp_context: Any = None, *args: Any, **kwargs: Any
    ) -> executor.ProcessPoolExecutor:
        """Create a `dsm_native.mp.ProcessPoolExecutor` whose default context is this one."""
        with repairing_locks():
            from dsm_native.mp._executor import ProcessPoolExecutor

        return ProcessPoolExecutor(max_workers, mp_context or self.get_context(), *args, **kwargs)

    def Manager(self) -> manager.Manager:
        """Create a manager whose pools come from this context."""
        with repairing_locks():
            from dsm_native.mp._manager import Manager

            return Manager(self.get_context())

    if not TYPE_CHECKING:  # the types are those of the base class

        def Pipe(self, duplex=True):
            """Return two connected ends. Without `duplex`, only the second one can send."""
            with repairing_locks():
                from dsm_native._native.mp.pipe import create_pipe

            return create_pipe(duplex)

        def Queue(self, maxsize=0):
            """Create a queue for at most `maxsize` items. 0 means no limit."""
            with repairing_locks():
                from dsm_native.mp.queues import Queue

            return Queue(maxsize, ctx=self.get_context())

        def JoinableQueue(self, maxsize=0):
            """Create a queue that also has `task_done` and `join`."""
            with repairing_locks():
                from dsm_native.mp.queues import JoinableQueue

            return JoinableQueue(maxsize, ctx=self.get_context())


class ForkContext(Context, standard.ForkContext):
    """The context of the start method "fork"."""


class SpawnContext(Context, standard.SpawnContext):
    """The context of the start method "spawn"."""


class ForkServerContext(Context, standard.ForkServerContext):
    """The context of the start method "forkserver"."""


class ModuleContext(Context):
    """Provides the functions of `dsm_native.mp`, which follow `set_start_method`."""

    def get_context(self, method: str | None = None) -> Context:  # type: ignore[override]
        return super().get_context(multiprocessing.get_start_method() if method is None else method)


_CONTEXTS = {"fork": ForkContext(), "spawn": SpawnContext(), "forkserver": ForkServerContext()}


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(standard, name)
