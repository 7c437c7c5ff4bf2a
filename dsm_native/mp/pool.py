"""A replacement for `multiprocessing.pool`. All names but `Pool` are the standard library's."""

from __future__ import annotations

import multiprocessing
import operator
from collections.abc import Callable, Iterable
from functools import partial
from multiprocessing import pool as standard
from multiprocessing import util
from multiprocessing.context import BaseContext
from multiprocessing.pool import ThreadPool as ThreadPool
from typing import TYPE_CHECKING, Any

from dsm_native._native.tasks.call_queue import (
    MAP,
    STARMAP,
    CallJob,
    Job,
    MapJob,
    OwnerEnd,
    RelayJob,
    StreamJob,
)
from dsm_native.mp.diagnosis import Diagnosis
from dsm_native.mp.errors import PoolErrors
from dsm_native.mp.private_members import declare_absent
from dsm_native.mp.streams import BoundedIterator, check_buffersize
from dsm_native.mp.supervisor import Supervisor
from dsm_native.mp.worker import Program
from dsm_native.mp.worker_threads import WorkerThreads

if TYPE_CHECKING:
    from multiprocessing.pool import ApplyResult as ApplyResult
    from multiprocessing.pool import AsyncResult as AsyncResult
    from multiprocessing.pool import IMapIterator as IMapIterator
    from multiprocessing.pool import MapResult as MapResult
    from typing import TypeVar

    from dsm_native._native.parsing import Count, Duration, Size

    _Item = TypeVar("_Item")
    _Result = TypeVar("_Result")

__all__ = ["Pool", "ThreadPool"]

CALLS_AHEAD = 512  # about as many short calls as the standard pool's pipe holds
EXIT_PRIORITY = 15  # that of the standard pool, which ends before queues and managers


class _ApplyResult(CallJob, standard.ApplyResult[Any]):
    pass


class _MapResult(MapJob, standard.MapResult[Any]):
    pass


class _IMapIterator(StreamJob, standard.IMapIterator):  # type: ignore
    pass


class _IMapUnorderedIterator(StreamJob, standard.IMapUnorderedIterator):  # type: ignore
    pass


class _TaskQueue:
    """The standard pool's `_taskqueue`, as far as recipes for progress and throttling use it."""

    def __init__(self, queue: OwnerEnd) -> None:
        self._queue = queue

    def put(self, entry: tuple[Iterable[Any], Callable[[int], object] | None]) -> None:
        if not self._queue.submit(RelayJob(*entry)):
            raise ValueError("Pool not running")

    def qsize(self) -> int:
        return self._queue.count_waiting_jobs()

    def empty(self) -> bool:
        return not self.qsize()


class Pool(standard.Pool, Diagnosis):
    """A `multiprocessing.pool.Pool` that uses shared memory and survives killed workers.

    `imap` and `imap_unordered` also take `buffersize`, the most chunks that are sent and unread.

    Args:
        processes: The number of workers. Defaults to the number of CPUs.
        initializer: Runs in each worker before its first call.
        initargs: The arguments of `initializer`.
        maxtasksperchild: The number of calls or chunks after which a worker is replaced.
        context: The context that starts the workers.
        retries: How often a call or chunk is repeated after its worker has died. It then fails
            with `WorkerLostError`.
        task_timeout: Seconds that one call of the function may take. Its worker is then killed,
            and the last attempt fails with `TaskTimeoutError`.
        memory_limit: Bytes that calls may allocate in one worker before they get `MemoryError`.
        threads_per_worker: The threads of BLAS, OpenMP, PyTorch and similar libraries in each
            worker. By default, the workers share the CPUs. With this option, the default number of
            workers is the usable CPUs divided by it.

    Raises:
        ValueError: If a count or limit is out of range.
        TypeError: If `initializer` is not callable.
    """

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: BaseContext | None = None,
        *,
        retries: Count = 1,
        task_timeout: Duration | None = None,
        memory_limit: Size | None = None,
        threads_per_worker: Count | None = None,
    ) -> None:
        self._pool: list[Any] = []
        self._state: str = standard.INIT
        self._ctx = context or multiprocessing.get_context()
        threads = WorkerThreads(threads_per_worker)
        if processes is None:
            processes = threads.count_workers()
        if processes < 1:
            raise ValueError("Number of processes must be at least 1")
        if maxtasksperchild is not None and not (
            isinstance(maxtasksperchild, int) and maxtasksperchild > 0
        ):
            raise ValueError("maxtasksperchild must be a positive int or None")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        self._processes = count = operator.index(processes)
        limits = {"retries": retries, "task_timeout": task_timeout, "memory_limit": memory_limit}
        self._supervisor = supervisor = Supervisor(
            partial(_create_worker, self.Process, self._ctx),
            Program(PoolErrors(), initializer, initargs, maxtasksperchild, threads, **limits),
            count,
            count + CALLS_AHEAD,
        )
        self._pool, self._cache = supervisor.processes, supervisor.queue.jobs
        self._taskqueue = _TaskQueue(supervisor.queue)
        try:
            supervisor.add_workers(count)
        except BaseException:
            supervisor.terminate()
            raise
        self._terminate = util.Finalize(self, supervisor.terminate, exitpriority=EXIT_PRIORITY)
        self._state = standard.RUN

    def _check_running(self) -> None:
        if self._state != standard.RUN:
            raise ValueError("Pool not running")

    def _submit(self, job: Job) -> Any:
        if self._state != standard.RUN or not self._supervisor.queue.submit(job):
            raise ValueError("Pool not running")
        return job

    def _submit_map(
        self, mode: int, func: Any, iterable: Any, chunksize: int | None, *callbacks: Any
    ) -> Any:
        self._check_running()
        items = iterable if hasattr(iterable, "__len__") else list(iterable)
        if chunksize is None or len(items) == 0:
            chunksize = -(-len(items) // (4 * self._processes))
        return self._submit(_MapResult(self, mode, func, items, chunksize, *callbacks))

    def _submit_stream(
        self, func: Any, iterable: Any, chunksize: int, buffersize: int | None, is_ordered: bool
    ) -> Any:
        self._check_running()
        if chunksize < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize}")
        kind = _IMapIterator if is_ordered else _IMapUnorderedIterator
        job = kind(self, func, iterable, chunksize, is_ordered, check_buffersize(buffersize))
        if buffersize is None:
            outcomes = self._submit(job)
        elif self._supervisor.queue.submit_bounded(job):
            outcomes = BoundedIterator(job)
        else:
            raise ValueError("Pool not running")
        return outcomes if chunksize == 1 else (item for chunk in outcomes for item in chunk)

    def close(self) -> None:
        """Accept no more work. The workers exit when all work is complete."""
        if self._state == standard.RUN:
            self._state = standard.CLOSE
            self._supervisor.queue.close()

    def terminate(self) -> None:
        """Stop the workers without completing their work."""
        self._state = standard.TERMINATE
        self._terminate()

    def join(self) -> None:
        """Wait for the workers to exit.

        Raises:
            ValueError: If neither `close` nor `terminate` was called.
        """
        if self._state == standard.RUN:
            raise ValueError("Pool is still running")
        self._supervisor.join()

    if TYPE_CHECKING:

        def imap(  # noqa: D102
            self,
            func: Callable[[_Item], _Result],
            iterable: Iterable[_Item],
            chunksize: int | None = 1,
            *,
            buffersize: int | None = None,
        ) -> IMapIterator[_Result]: ...

        def imap_unordered(  # noqa: D102
            self,
            func: Callable[[_Item], _Result],
            iterable: Iterable[_Item],
            chunksize: int | None = 1,
            *,
            buffersize: int | None = None,
        ) -> IMapIterator[_Result]: ...

    else:  # the types and the documentation are those of the base class

        def apply_async(self, func, args=(), kwds=None, callback=None, error_callback=None):
            return self._submit(_ApplyResult(self, func, args, kwds, callback, error_callback))

        def map(self, func, iterable, chunksize=None):
            return self._submit_map(MAP, func, iterable, chunksize, None, None).get()

        def map_async(self, func, iterable, chunksize=None, callback=None, error_callback=None):
            return self._submit_map(MAP, func, iterable, chunksize, callback, error_callback)

        def starmap(self, func, iterable, chunksize=None):
            return self._submit_map(STARMAP, func, iterable, chunksize, None, None).get()

        def starmap_async(self, func, iterable, chunksize=None, callback=None, error_callback=None):
            return self._submit_map(STARMAP, func, iterable, chunksize, callback, error_callback)

        def imap(self, func, iterable, chunksize=1, *, buffersize=None):
            return self._submit_stream(func, iterable, chunksize, buffersize, True)

        def imap_unordered(self, func, iterable, chunksize=1, *, buffersize=None):
            return self._submit_stream(func, iterable, chunksize, buffersize, False)


declare_absent(Pool, extra=("_quick_get",))
declare_absent(_ApplyResult, _MapResult, _IMapIterator, _IMapUnorderedIterator)


def _create_worker(create: Callable[..., Any], context: BaseContext, **options: Any) -> Any:
    process = create(context, **options)
    process.name = process.name.replace("Process", "PoolWorker")
    process.daemon = True
    return process


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(standard, name)
