"""A replacement for `multiprocessing.pool`. All names but `Pool` are the standard library's."""

from __future__ import annotations

import multiprocessing
import operator
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from multiprocessing import pool as standard
from multiprocessing import util
from multiprocessing.context import BaseContext
from multiprocessing.pool import ThreadPool as ThreadPool

from dsm_native._base.threads import importing
from dsm_native._base.workers.map_arguments import check_buffersize, check_chunksize
from dsm_native._native.mp.call_queue import (
    MAP,
    STARMAP,
    CallJob,
    Job,
    MapJob,
    OwnerEnd,
    RelayJob,
    StreamJob,
    list_unchecked,
)
from dsm_native.mp._diagnosis import Diagnosis
from dsm_native.mp._errors import PoolErrors
from dsm_native.mp._preparer import INDEPENDENT, STATEFUL, Preparer
from dsm_native.mp._private_members import declare_absent
from dsm_native.mp._streams import StreamIterator
from dsm_native.mp._supervisor import Supervisor
from dsm_native.mp._worker import Program
from dsm_native.mp._worker_threads import WorkerThreads

TYPE_CHECKING = False
if TYPE_CHECKING:
    from multiprocessing.pool import ApplyResult as ApplyResult
    from multiprocessing.pool import AsyncResult as AsyncResult
    from multiprocessing.pool import IMapIterator as IMapIterator
    from multiprocessing.pool import MapResult as MapResult
    from typing import Any, Literal, TypeVar, overload

    from dsm_native._native.parsing import Count, Duration, Size

    _Progress = Callable[[int], object] | bool | None
    _Item = TypeVar("_Item")
    _Result = TypeVar("_Result")

__all__ = ["Pool", "ThreadPool"]

CALLS_AHEAD = 512  # about as many short calls as the standard pool's pipe holds
STANDARD_CHUNKS, SMALL_CHUNKS = 4, 64  # of a map without `chunksize`, for each worker
EXIT_PRIORITY = 15  # that of the standard pool, which ends before queues and managers


class _ApplyResult(CallJob, standard.ApplyResult["Any"]):
    pass


class _MapResult(MapJob, standard.MapResult["Any"]):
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
        return self._queue.sender.count_waiting_jobs()

    def empty(self) -> bool:
        return not self.qsize()


class Pool(standard.Pool, Diagnosis):
    """A `multiprocessing.pool.Pool` that uses shared memory and survives killed workers.

    It also accepts lambdas and closures. `map`, `starmap`, `imap` and `imap_unordered` take two
    more keywords. `progress=True` shows a bar, and a function is called with 1 for each finished
    item. With `return_exceptions=True`, an item's exception, crash or timeout takes the place of
    its result. The iterators also take `buffersize`, the most chunks that are sent and unread.

    Args:
        processes: The number of workers. Defaults to the number of CPUs.
        initializer: Runs in each worker before its first call.
        initargs: The arguments of `initializer`.
        maxtasksperchild: The number of calls or chunks after which a worker is replaced.
        context: The context that starts the workers.
        retries: How often a call or chunk is repeated after its worker has died. It then fails
            with `WorkerLostError`. By default, no call starts twice.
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
        retries: Count = 0,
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
        self._preparer = preparer = Preparer(self._ctx.get_start_method(), initializer)
        self._named = preparer.script.named
        initializer, self._recycles = preparer.wrap_initializer(), maxtasksperchild is not None
        program = Program(PoolErrors(), initializer, initargs, maxtasksperchild, threads, **limits)
        self._defaults = program.defaults  # its jobs wait for the log records there
        self._supervisor = supervisor = Supervisor(
            partial(_create_worker, self.Process, self._ctx),
            program,
            preparer,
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
        self,
        mode: int,
        func: Any,
        iterable: Any,
        chunksize: int | None,
        callbacks: tuple[Any, Any] = (None, None),
        returns_errors: bool = False,
        waits: bool = False,
    ) -> Any:
        self._check_running()
        bundle_size, chunksize = 1, check_chunksize(chunksize, 0)
        items = iterable if hasattr(iterable, "__len__") else list(iterable)
        if len(items) == 0:
            chunksize = 0
        else:
            func, classify = self._preparer.plan_map(func, items, raises=returns_errors)
            if not chunksize:
                chunksize = -(-len(items) // (STANDARD_CHUNKS * self._processes))
                if chunksize > 1 and not self._recycles and (kind := classify()) != STATEFUL:
                    small = -(-len(items) // (SMALL_CHUNKS * self._processes))
                    bundle_size = -(-chunksize // small) if kind == INDEPENDENT else 1
                    chunksize = small
        job = _MapResult(self, mode, func, items, chunksize, *callbacks, returns_errors)
        if bundle_size == 1 or returns_errors or not waits:
            return self._submit(job)
        if not self._supervisor.queue.run_map(job, bundle_size):
            raise ValueError("Pool not running")
        return job

    def _run_map(
        self, mode: int, func: Any, iterable: Any, chunksize: Any, progress: Any, returns: bool
    ) -> Any:
        if progress is None:
            job = self._submit_map(mode, func, iterable, chunksize, (None, None), returns, True)
            return job.get()
        self._check_running()
        items = iterable if hasattr(iterable, "__len__") else list(iterable)
        with _open_progress(progress, len(items)) as advance:
            job = self._submit_map(mode, func, items, chunksize, (None, None), returns)
            job._follow(advance)
            try:
                return job.get()
            except Exception as error:
                if not job.ready():  # `progress` has raised it
                    self._supervisor.queue.sender.cancel(job, error)
                raise

    def _submit_stream(
        self,
        kind: type[StreamJob],
        func: Any,
        iterable: Any,
        chunksize: int,
        buffersize: int | None,
        progress: Any,
        returns_errors: bool,
    ) -> Any:
        self._check_running()
        chunksize, bound = check_chunksize(chunksize, is_of_imap=True), check_buffersize(buffersize)
        is_ordered, is_lazy = kind is _IMapIterator, type(iterable) not in (list, tuple, range)
        func = self._preparer.prepare_map(
            func, None if is_lazy else iterable, [], raises=returns_errors
        )
        outcomes: Any = kind(self, func, iterable, chunksize, is_ordered, bound, returns_errors)
        if bound or progress is not None:
            with ExitStack() as stack:
                total = 0 if progress is None else operator.length_hint(iterable)
                outcomes._follow(stack.enter_context(_open_progress(progress, total)))
                if not bound:
                    self._submit(outcomes)
                elif not self._supervisor.queue.submit_bounded(outcomes):
                    raise ValueError("Pool not running")
                outcomes = StreamIterator(outcomes, stack.pop_all().close)
        else:
            self._submit(outcomes)
        is_flat = chunksize == 1 or returns_errors
        return outcomes if is_flat else (item for chunk in outcomes for item in chunk)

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

        @overload
        def map(
            self,
            func: Callable[[_Item], _Result],
            iterable: Iterable[_Item],
            chunksize: int | None = None,
            *,
            progress: _Progress = None,
            return_exceptions: Literal[False] = False,
        ) -> list[_Result]: ...
        @overload
        def map(
            self,
            func: Callable[[_Item], _Result],
            iterable: Iterable[_Item],
            chunksize: int | None = None,
            *,
            progress: _Progress = None,
            return_exceptions: bool,
        ) -> list[_Result | BaseException]: ...
        def map(self, *args: Any, **kwargs: Any) -> Any: ...  # noqa: D102

        @overload
        def starmap(
            self,
            func: Callable[..., _Result],
            iterable: Iterable[Iterable[Any]],
            chunksize: int | None = None,
            *,
            progress: _Progress = None,
            return_exceptions: Literal[False] = False,
        ) -> list[_Result]: ...
        @overload
        def starmap(
            self,
            func: Callable[..., _Result],
            iterable: Iterable[Iterable[Any]],
            chunksize: int | None = None,
            *,
            progress: _Progress = None,
            return_exceptions: bool,
        ) -> list[_Result | BaseException]: ...
        def starmap(self, *args: Any, **kwargs: Any) -> Any: ...  # noqa: D102

        @overload
        def imap(
            self,
            func: Callable[[_Item], _Result],
            iterable: Iterable[_Item],
            chunksize: int | None = 1,
            *,
            buffersize: int | None = None,
            progress: _Progress = None,
            return_exceptions: Literal[False] = False,
        ) -> IMapIterator[_Result]: ...
        @overload
        def imap(
            self,
            func: Callable[[_Item], _Result],
            iterable: Iterable[_Item],
            chunksize: int | None = 1,
            *,
            buffersize: int | None = None,
            progress: _Progress = None,
            return_exceptions: bool,
        ) -> IMapIterator[_Result | BaseException]: ...
        def imap(self, *args: Any, **kwargs: Any) -> Any: ...  # noqa: D102

        imap_unordered = imap

    else:  # the types and the documentation are those of the base class

        def apply_async(self, func, args=(), kwds=None, callback=None, error_callback=None):
            if list_unchecked(self._named, func, args, kwds) is not None:
                func = self._preparer.prepare_call(func, args, kwds)
            job = _ApplyResult(self, func, args, kwds, callback, error_callback)
            if self._state != standard.RUN or not self._supervisor.queue.submit(job):
                raise ValueError("Pool not running")
            return job  # two more frames, as in the other methods, would cost a tenth of the call

        def map(self, func, iterable, chunksize=None, *, progress=None, return_exceptions=False):
            return self._run_map(MAP, func, iterable, chunksize, progress, return_exceptions)

        def map_async(self, func, iterable, chunksize=None, callback=None, error_callback=None):
            return self._submit_map(MAP, func, iterable, chunksize, (callback, error_callback))

        def starmap(
            self, func, iterable, chunksize=None, *, progress=None, return_exceptions=False
        ):
            return self._run_map(STARMAP, func, iterable, chunksize, progress, return_exceptions)

        def starmap_async(self, func, iterable, chunksize=None, callback=None, error_callback=None):
            return self._submit_map(STARMAP, func, iterable, chunksize, (callback, error_callback))

        def imap(
            self, func, iterable, chunksize=1, *,
            buffersize=None, progress=None, return_exceptions=False,
        ):  # fmt: skip
            options = chunksize, buffersize, progress, return_exceptions
            return self._submit_stream(_IMapIterator, func, iterable, *options)

        def imap_unordered(
            self, func, iterable, chunksize=1, *,
            buffersize=None, progress=None, return_exceptions=False,
        ):  # fmt: skip
            options = chunksize, buffersize, progress, return_exceptions
            return self._submit_stream(_IMapUnorderedIterator, func, iterable, *options)


declare_absent(Pool, extra=("_quick_get",))
declare_absent(_ApplyResult, _MapResult, _IMapIterator, _IMapUnorderedIterator)


def _open_progress(progress: Any, total: int) -> AbstractContextManager[Any]:
    if progress is None:
        return nullcontext()
    with importing:
        from dsm_native._base.progress import open_progress

    return open_progress(progress, total)


def _create_worker(create: Callable[..., Any], context: BaseContext, **options: Any) -> Any:
    process = create(context, **options)
    process.name = process.name.replace("Process", "PoolWorker")
    process.daemon = True
    return process


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(standard, name)
