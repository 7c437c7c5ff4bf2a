"""Bounds the private memory that one executor's tasks allocate in a worker.

The soft RLIMIT_DATA is lowered while such a task runs, and restored before its outcome is encoded.
The ceiling is relative to the worker's current size, so memory that a fork inherited or that
another executor uses does not count. Memory that the executor's earlier tasks left behind does.
Copy-on-write mappings of shared data never count (data_limit.pyx).

The kernel's limit applies to the whole process. When nested tasks run in several threads, the
limit of the task that started last is in force, because the others are waiting.
"""

from __future__ import annotations

import gc
import mmap
import resource
import threading
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

from dsm_native._base.workers.process_size import occupy_reserve, read_sizes
from dsm_native._native.data_limit import CEILING_MARK, count_exempt_bytes
from dsm_native._stored import stably_named

EXECUTORS_MAX = 256  # whose usage a worker remembers

_ceilings: dict[object, int | None] = {}  # by running task, in the order of their starts
_unlimited: list[tuple[int, int]] = []  # the limits to restore, while a ceiling is in force
_reserve: list[bytes] = []  # occupied while a ceiling is in force; see process_size
_lock = threading.RLock()


@stably_named
class MemoryLimit(NamedTuple):
    """The limit of one executor, and the id under which workers count its usage."""

    size: int
    executor_id: bytes


class _Usage:
    """The memory that an executor's finished tasks have left in this process."""

    def __init__(self) -> None:
        self.retained = 0
        self._size = 0  # of the process, at the last measurement
        self._collected_at = 0  # `retained` after the last garbage collection

    def start_task(self, limit: int) -> int:
        """Return the size to which the process may grow."""
        self._measure(0)
        if self.retained > self._collected_at + limit // 8:  # garbage must not fail this task
            gc.collect()
            self._measure(0)
            self._collected_at = self.retained
        self._collected_at = min(self._collected_at, self.retained)
        return self._size - self.retained + limit

    def end_task(self, limit: int) -> None:
        """Charge the growth of the process since `start_task`."""
        self._measure(limit)

    def _measure(self, most_charged: int) -> None:
        size = _private_bytes()
        self.retained = max(0, self.retained + min(size - self._size, most_charged))
        self._size = size


@lru_cache(maxsize=EXECUTORS_MAX)
def _usage_of(_executor_id: bytes) -> _Usage:
    return _Usage()


def _private_bytes() -> int:
    with _lock:
        unused = occupy_reserve(_reserve.copy())
        return read_sizes()[0] - unused - count_exempt_bytes()


class Limited:
    """A task's function, which gets `MemoryError` when it allocates beyond the limit."""

    def __init__(self, function: Callable[..., Any], limit: MemoryLimit) -> None:
        self.function, self._limit = function, limit

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        size, executor_id = self._limit
        usage, task = _usage_of(executor_id), object()
        ceiling = usage.start_task(size)
        try:
            try:
                enter(task, ceiling)
                return self.function(*args, **kwargs)
            finally:
                if _unlimited:  # first, because any other step may need memory
                    resource.setrlimit(resource.RLIMIT_DATA, _unlimited[0])
                leave(task)
        except MemoryError as error:
            error.add_note(
                f"the task ran with memory_limit={size}, of which earlier tasks of its executor "
                f"retained {usage.retained} bytes in this worker"
            )
            raise
        finally:
            if task in _ceilings:  # an interrupt has cut the first attempt short
                leave(task)
            usage.end_task(size)


def enter(task: object, ceiling: int | None) -> None:
    """Put a starting task's ceiling in force. None lifts the limits of the waiting tasks."""
    with _lock:
        _ceilings[task] = ceiling
        _apply(ceiling)


def leave(task: object) -> None:
    """Restore the ceiling of the latest task that is still running."""
    with _lock:
        others = [ceiling for other, ceiling in _ceilings.items() if other is not task]
        _apply(others[-1] if others else None)
        _ceilings.pop(task, None)


def _apply(ceiling: int | None) -> None:
    _reserve.clear()
    if ceiling is None:
        if _unlimited:
            resource.setrlimit(resource.RLIMIT_DATA, _unlimited[0])
            _unlimited.clear()
        return
    if not _unlimited:
        _unlimited.append(resource.getrlimit(resource.RLIMIT_DATA))
    soft, hard = _unlimited[0]
    ceiling += occupy_reserve(_reserve) + count_exempt_bytes()
    ceiling += CEILING_MARK - ceiling % mmap.PAGESIZE
    if soft != resource.RLIM_INFINITY:
        ceiling = min(ceiling, soft)
    resource.setrlimit(resource.RLIMIT_DATA, (ceiling, hard))


def drop_inherited_ceiling() -> None:
    """Lift the ceiling of a new node whose parent was running a limited task."""
    _ceilings.clear()
    _apply(None)
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if soft % mmap.PAGESIZE == CEILING_MARK:
        resource.setrlimit(resource.RLIMIT_DATA, (hard, hard))
