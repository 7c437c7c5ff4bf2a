"""The target of a pool's worker processes."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from dsm_native._native import upstream
from dsm_native._native.tasks.call_queue import WorkerEnd
from dsm_native._native.tasks.spool import Spool
from dsm_native.mp.descriptors import Descriptor
from dsm_native.mp.errors import PoolErrors

if TYPE_CHECKING:
    from dsm_native.mp.worker_threads import WorkerThreads


class Program:
    """Everything that the workers of one pool have in common."""

    def __init__(
        self,
        errors: PoolErrors,
        initializer: Callable[..., object] | None,
        initargs: Iterable[Any],
        max_calls: int | None,
        threads: WorkerThreads | None,
        **limits: Any,
    ) -> None:
        self.errors, self.max_calls, self.threads = errors, max_calls, threads
        self.initializer, self.initargs = initializer, initargs
        self.retries, self.task_timeout, self.memory_limit = _check_limits(**limits)

    def run(
        self, calls: Descriptor, place: tuple[int, int, int], results: Descriptor, start: int
    ) -> None:
        """Serve calls in this process. `place` holds the counts and the index of `WorkerEnd`."""
        wrap = self._apply_limits if self.task_timeout or self.memory_limit else None
        end = WorkerEnd(calls.fileno(), *place, Spool(results.fileno(), start), self.errors, wrap)
        try:
            self._serve(end)
        except KeyboardInterrupt:
            end.record_interrupt()
            raise

    def _serve(self, end: WorkerEnd) -> None:
        end.watch_signals()
        if self.threads is not None:
            self.threads.apply()
        if self.initializer is not None:
            try:
                self.initializer(*self.initargs)
            except BaseException as error:
                self.errors.report_initializer(error)
                return
            end.watch_signals()
        end.serve(self.max_calls)

    def run_without_inherited_greenlets(self, *args: Any, **kwargs: Any) -> None:
        """Call `run` with a new event loop, so that a waiting call cannot resume the program."""
        if upstream.find_gevent_hub() is not None:
            hubs = sys.modules["gevent.hub"]
            hubs.set_hub(hubs.Hub(default=False))
        self.run(*args, **kwargs)

    def _apply_limits(self, end: WorkerEnd, function: Callable[..., Any]) -> Callable[..., Any]:
        if self.memory_limit:
            from dsm_native.tasks.memory_limit import Limited, MemoryLimit

            function = Limited(function, MemoryLimit(self.memory_limit, b""))

        def call(*args: Any, **kwargs: Any) -> Any:
            end.start_clock()
            try:
                return function(*args, **kwargs)
            finally:
                end.start_clock()  # pickling the result has its own time

        return call


def check_threads(threads_per_worker: Any) -> WorkerThreads | None:
    """Return the setting for that option, or None without it."""
    if threads_per_worker is None:
        return None
    from dsm_native.mp.worker_threads import WorkerThreads

    return WorkerThreads(threads_per_worker)


def count_default_workers(threads: WorkerThreads | None) -> int:
    """Return the size of a pool for which the program gives none."""
    if threads is not None:
        return threads.count_workers()
    return getattr(os, "process_cpu_count", os.cpu_count)() or 1


def _check_limits(
    retries: Any, task_timeout: Any, memory_limit: Any
) -> tuple[int, float, int | None]:
    if type(retries) is int and retries in (0, 1) and task_timeout is memory_limit is None:
        return retries, 0.0, None  # the import below takes longer than the start of a pool
    from dsm_native.tasks.settings import check_settings

    valid = check_settings(retries=retries, task_timeout=task_timeout, memory_limit=memory_limit)
    return valid.retries, valid.task_timeout or 0.0, valid.memory_limit
