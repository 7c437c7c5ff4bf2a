"""A replacement for `concurrent.futures.ProcessPoolExecutor`."""

from __future__ import annotations

import gc
import logging
import multiprocessing
import operator
import os
import signal
import sys
import threading
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from itertools import islice, repeat
from multiprocessing import pool
from multiprocessing.context import BaseContext
from typing import TYPE_CHECKING, Any

from dsm_native._base.deadline import SLICE_S
from dsm_native._base.exit_steps import add_step, announce_wait, is_exit_interrupted
from dsm_native._base.notes import add_note
from dsm_native._base.per_process import PerProcess
from dsm_native._base.threads import is_in_event_loop
from dsm_native._base.workers.map_arguments import check_buffersize, check_chunksize
from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._native.mp.call_queue import CALL, STARMAP, Cursor, FutureJob
from dsm_native._native.weak_set import WeakSet
from dsm_native.exceptions import WorkerLostError
from dsm_native.mp._deaths import RETRY_ADVICE, Death
from dsm_native.mp._diagnosis import Diagnosis
from dsm_native.mp._errors import PoolErrors
from dsm_native.mp._preparer import Preparer
from dsm_native.mp._private_members import declare_absent
from dsm_native.mp._supervisor import Place, Supervisor
from dsm_native.mp._worker import Program
from dsm_native.mp._worker_threads import WorkerThreads

if TYPE_CHECKING:
    from typing import TypeVar

    from dsm_native._base.workers.log_channel import LogServer
    from dsm_native._native.parsing import Count, Duration, Size

    _Result = TypeVar("_Result")

SAME_SIGNAL_SECONDS = 10.0  # between a worker's death and the program's exit by the same signal


class ProcessLostError(WorkerLostError, BrokenProcessPool):
    """A `WorkerLostError` that handlers for the standard executor also catch."""


class _ExecutorErrors(PoolErrors):
    caught = BaseException
    unsent_calls = 0

    def for_task(self, error: BaseException) -> object:
        return _RemoteError(error)

    def for_unsent_call(self, error: BaseException) -> BaseException:
        self.unsent_calls += 1
        return _attach_traceback(super().for_unsent_call(error), _format_traceback(error))

    def for_unsent_result(self, error: BaseException, value: object) -> object:
        return _RemoteError(add_note(error, self.explain_descriptors(error)))

    def for_unreadable_message(self, error: BaseException) -> BaseException:
        lines = f"cannot unpickle a call or its outcome: {error!r}", self.explain_descriptors(error)
        broken = BrokenProcessPool("\n".join(filter(None, lines)))
        return _attach_traceback(broken, _format_traceback(error))

    def for_lost_worker(self, message: str, pid: int, ending: str) -> BaseException:
        return ProcessLostError(message, pid, ending)

    def report_initializer(self, error: BaseException) -> None:
        logger = logging.getLogger("concurrent.futures")
        logger.critical("Exception in initializer:", exc_info=error)


class _RemoteError:
    """Is unpickled as an error whose cause shows its traceback."""

    def __init__(self, error: BaseException) -> None:
        self._text = _format_traceback(error)
        self._error = error.with_traceback(None)

    def __reduce__(self) -> tuple[Any, ...]:
        return _attach_traceback, (self._error, self._text)


def _format_traceback(error: BaseException) -> str:
    return '\n"""\n' + "".join(traceback.format_exception(error)) + '"""'


def _attach_traceback(error: BaseException, text: str) -> BaseException:
    fallback = pool.RemoteTraceback  # type: ignore[attr-defined]
    error.__cause__ = upstream.find("concurrent.futures.process:_RemoteTraceback", fallback)(text)
    return error


class _ExecutorSupervisor(Supervisor):
    """Breaks as the standard executor does, except after a timeout or with retries."""

    failure: str | None = None
    is_aborting = False  # the program has canceled all futures or terminated a worker
    _is_exiting = False
    _signaled: tuple[float, Death] | None = None  # the latest death by Ctrl-C or SIGTERM

    def _is_unplanned(self, place: Place) -> bool:
        # A replacement may have taken the resource for which another worker's initializer waits.
        return place.is_replacement or (self._deaths.count > 0 and self.failure is None)

    def record_shutdown(self, error: BaseException | None) -> None:
        """Abort if a signal ends both the program, which is handling `error`, and a worker."""
        if isinstance(error, KeyboardInterrupt | SystemExit) and os.getpid() == self._pid:
            self._is_exiting = True
            self._abort_if_signaled()

    def _abort_if_signaled(self) -> None:
        if self._is_exiting and self._signaled and not self._is_stopped:
            death_time, death = self._signaled
            if time.monotonic() - death_time < SAME_SIGNAL_SECONDS:
                self.break_down(str(death))

    def cancel_work(self) -> None:
        """Cancel the waiting calls. The exit then terminates the workers of the running ones."""
        for job in self.queue.jobs.copy().values() if os.getpid() == self._pid else ():
            job.future._is_awaited = False
            job.future.cancel()

    def finish_work(self) -> None:
        """Wait for the calls that were not cancelled, and for the exit of the workers."""
        present = [job.future for job in self.queue.jobs.copy().values()]
        awaited = [future for future in present if future._is_awaited]
        has_unwanted = any(not (future._is_awaited or future.done()) for future in present)

        def is_finished() -> bool:
            while awaited and awaited[-1].done():
                awaited.pop()
            return not awaited

        def describe() -> str:
            count = sum(not future.done() for future in awaited)
            return f"{count:,} call{'s' * (count > 1)} of a ProcessPoolExecutor"

        announce_wait(is_finished, describe)
        if has_unwanted:
            while not is_finished():  # `futures.wait` would miss a cancellation
                time.sleep(SLICE_S)
            self.break_down("the program exits after Ctrl-C")
        self.join()

    def break_down(self, cause: str, method: str = "terminate", death: Death | None = None) -> None:
        """End the workers with that method of `Process`, and fail the unfinished futures."""
        with self._lock:
            self.failure = self.failure or f"the process pool is not usable anymore: {cause}"
            self.queue.close()
            error = BrokenProcessPool(self.failure)
            if death is not None:
                error = ProcessLostError(self.failure, death.pid, death.ending)
            self.queue.fail_jobs(error)
            for process in self.processes.copy():
                getattr(process, method)()

    def _start(self, place: Place) -> None:
        with self._lock:
            place.start_time = None
            if self.failure is None:
                super()._start(place)
                if place.process is not None:
                    place.process.terminate = partial(self._abort, place.process.terminate)

    def _abort(self, terminate: Callable[[], None]) -> None:
        self.is_aborting = True
        terminate()

    def _reap(self, place: Place) -> None:
        vars(place.process).pop("terminate", None)  # the cycle would keep its descriptors open
        super()._reap(place)

    def _handle_death(self, place: Place, death: Death) -> BaseException | None:
        if self.failure is not None:
            return BrokenProcessPool(self.failure)
        if death.is_interrupted or death.code == -signal.SIGTERM:
            self._signaled = time.monotonic(), death
            self._abort_if_signaled()
        if self.failure or (self.is_aborting and death.code and not death.timeout):
            self._deaths.count += 1
            self.break_down(f"worker {death.pid} ended after terminate() or cancel_futures=True")
        elif not self._program.retries and not death.timeout:
            if death.is_interrupted:  # the user knows
                self._deaths.count += 1
            else:
                self._deaths.add(f"{death}. The executor is now broken.")
            self.break_down(f"{death} (retries=0){RETRY_ADVICE}{death.stack}", death=death)
        else:
            return super()._handle_death(place, death)
        return BrokenProcessPool(self.failure)

    def _free_files(self) -> None:
        super()._free_files()
        self.processes.clear()

    def _start_threads(self) -> None:
        try:
            super()._start_threads()
        except RuntimeError as error:
            self.break_down(str(error))
            self.terminate()
            raise BrokenProcessPool(self.failure) from error

    def _handle_failed_start(self, place: Place, pid: int, ending: str, code: int | None) -> None:
        if code is not None and code >= 0:
            self.break_down(f"worker {pid} failed in its initializer or an import: {ending}")
        elif not self._program.retries:
            self.break_down(f"a worker did not become ready: {ending}")
        elif self.failure is None:
            super()._handle_failed_start(place, pid, ending, code)


class _Registry:
    """The executors whose work this process completes before it exits."""

    def __init__(self) -> None:
        self.supervisors: WeakSet[_ExecutorSupervisor] = WeakSet()
        self.is_exiting = False


_registry = PerProcess(_Registry)


def _finish_work() -> None:
    registry = _registry.get()
    registry.is_exiting = True
    for supervisor in list(registry.supervisors):
        supervisor.record_shutdown(getattr(sys, "last_value", None))
        supervisor.queue.close()
        if is_exit_interrupted():
            supervisor.cancel_work()
        supervisor.finish_work()


add_step("executors", _finish_work)


class Future(futures.Future[Any]):
    """A future whose outcome follows the log records of its call."""

    _server: LogServer | None = None
    _supervisor: weakref.ref[_ExecutorSupervisor]
    _is_awaited = True  # by the exit

    def _cancel_work(self, error: KeyboardInterrupt) -> None:
        is_outcome = error is self._exception  # the call itself has raised it
        if not is_outcome and (supervisor := self._supervisor()) is not None:
            supervisor.cancel_work()

    def _find_server(self) -> LogServer | None:
        """Return the server to wait for. An event loop reads a done future, and must not stop."""
        return (
            None if self._server is None or (is_in_event_loop() and self.done()) else self._server
        )

    def result(self, timeout: float | None = None) -> Any:
        server = self._find_server()
        try:
            return futures.Future.result(self, timeout)
        except KeyboardInterrupt as error:
            self._cancel_work(error)
            raise
        finally:
            if server is not None and self.done():
                server.await_records()
            del self  # break the cycle from the exception through this frame to the future

    def exception(self, timeout: float | None = None) -> BaseException | None:
        server = self._find_server()
        try:
            error = super().exception(timeout)
        except KeyboardInterrupt as interrupt:
            self._cancel_work(interrupt)
            raise
        if server is not None:
            server.await_records()
        return error


class _ChunkFunction:
    """Applies a function to a chunk. `submit` unwraps it, so that a timeout covers one item."""

    def __init__(self, function: Callable[..., Any], prepared: Any, is_bounded: bool) -> None:
        self.function, self.prepared, self.is_bounded = function, prepared, is_bounded
        self.next_item, self.cursor = 0, Cursor()

    def __reduce__(self) -> tuple[Any, ...]:  # a subclass may wrap it in its own `submit`
        return _ChunkFunction, (self.function, None, self.is_bounded)

    def __call__(self, chunk: Iterable[Any]) -> list[Any]:
        return [self.function(*args) for args in chunk]


def _flatten(chunks: Iterable[list[Any]], cursor: Cursor) -> Iterator[Any]:
    """Yield the items of the lists without retaining them."""
    for chunk in chunks:
        chunk.reverse()
        for _ in range(count := len(chunk)):
            yield chunk.pop()
        cursor.position += count


def _sample(iterable: Iterable[Any]) -> Any:
    """Return items of an argument of `map`, if reading them has no effect."""
    if type(iterable) is repeat:
        return [one for one in gc.get_referents(iterable) if one is not repeat] * 2
    return iterable if type(iterable) in (list, tuple) else ()


def _map_bounded(
    submissions: Iterator[futures.Future[Any]], bound: int, timeout: float | None
) -> Iterator[Any]:
    """Submit `bound` calls now, and one more for each result that the iterator yields."""
    deadline = None if timeout is None else time.monotonic() + timeout
    pending = deque(islice(submissions, bound))

    def read_results() -> Iterator[Any]:
        try:
            while pending:
                pending[0].result(None if deadline is None else deadline - time.monotonic())
                pending.extend(islice(submissions, 1))
                yield pending.popleft().result()
        finally:
            for future in pending:
                future.cancel()

    return read_results()


class ProcessPoolExecutor(futures.ProcessPoolExecutor, Diagnosis):
    """A standard `ProcessPoolExecutor` that uses shared memory.

    It also accepts lambdas and closures. On every Python, `map` takes `buffersize`, the most
    chunks that are submitted and unread.

    Args:
        max_workers: The most workers. Defaults to the number of CPUs.
        mp_context: The context that starts the workers.
        initializer: Runs in each worker before its first call.
        initargs: The arguments of `initializer`.
        max_tasks_per_child: The number of calls or chunks after which a worker is replaced. It
            changes the default start method to "spawn", and excludes "fork".
        retries: How often a call or chunk is repeated after its worker has died. It then fails
            with a `WorkerLostError` that is also a `BrokenProcessPool`. Without retries, a death
            breaks the executor, as in the standard library.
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

    _supervisor: _ExecutorSupervisor

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: BaseContext | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        *,
        max_tasks_per_child: int | None = None,
        retries: Count = 0,
        task_timeout: Duration | None = None,
        memory_limit: Size | None = None,
        threads_per_worker: Count | None = None,
    ) -> None:
        threads = WorkerThreads(threads_per_worker)
        if max_workers is None:
            max_workers = threads.count_workers()
        if max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        context: Any = mp_context
        if context is None:
            context = multiprocessing.get_context(None if max_tasks_per_child is None else "spawn")
        self._forks = context.get_start_method(allow_none=False) == "fork"
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if max_tasks_per_child is not None:
            if not isinstance(max_tasks_per_child, int):
                raise TypeError("max_tasks_per_child must be an integer")
            if max_tasks_per_child < 1:
                raise ValueError("max_tasks_per_child must be >= 1")
            if self._forks:
                raise ValueError(
                    "max_tasks_per_child is incompatible with the 'fork' start method; pass "
                    "another mp_context"
                )
        self._mp_context = context
        self._max_workers = count = operator.index(max_workers)
        limits = {"retries": retries, "task_timeout": task_timeout, "memory_limit": memory_limit}
        self._errors = _ExecutorErrors()
        self._preparer = Preparer(context.get_start_method(allow_none=False), initializer)
        initializer = self._preparer.wrap_initializer()
        program = Program(
            self._errors, initializer, initargs, max_tasks_per_child, threads, **limits
        )
        self._defaults = program.defaults
        # A future that is sent cannot be canceled, so no more are sent than by the standard class.
        self._supervisor = _ExecutorSupervisor(
            context.Process, program, self._preparer, count, 2 * count + 1
        )
        self._growth_lock = threading.RLock()
        self._is_shut_down = False
        self._registry = _registry.get()
        self._registry.supervisors.add(self._supervisor)
        weakref.finalize(self, self._supervisor.queue.close).atexit = False

    def _check_open(self) -> None:
        if self._supervisor.failure is not None:
            raise BrokenProcessPool(self._supervisor.failure)
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        if self._registry.is_exiting:
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    def _grow(self) -> None:
        """Start all workers if they are forked, or else one if none is idle."""
        supervisor = self._supervisor
        supervisor.queue.check_process()
        with self._growth_lock:
            self._check_open()
            missing = self._max_workers - len(supervisor.places)
            busy = sum(not job.future.done() for job in supervisor.queue.jobs.copy().values())
            busy += self._errors.unsent_calls  # the standard class counts them too
            if missing and (self._forks or busy >= len(supervisor.places)):
                supervisor.add_workers(missing if self._forks else 1)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls. The workers exit when all futures are done.

        Args:
            wait: Whether to wait until the workers have exited.
            cancel_futures: Whether to cancel the futures that are not running.
        """
        with self._growth_lock:
            self._is_shut_down = True
            if not self._supervisor.places:
                self._supervisor.terminate()
        if cancel_futures:
            self._supervisor.is_aborting = True
        self._supervisor.queue.close()
        for job in self._supervisor.queue.jobs.copy().values() if cancel_futures else ():
            job.future.cancel()
        self._supervisor.record_shutdown(sys.exception())
        try:
            if wait:
                self._supervisor.join()
        except KeyboardInterrupt:
            self._supervisor.cancel_work()
            raise

    if TYPE_CHECKING:

        def map(  # noqa: D102
            self,
            fn: Callable[..., _Result],
            *iterables: Iterable[Any],
            timeout: float | None = None,
            chunksize: int = 1,
            buffersize: int | None = None,
        ) -> Iterator[_Result]: ...

    else:  # the types and the documentation are those of the base class

        def submit(self, fn, /, *args, **kwargs):
            supervisor = self._supervisor
            if len(supervisor.places) < self._max_workers:
                self._grow()
            future = Future()
            future._supervisor = weakref.ref(supervisor)
            if (server := self._defaults.server) is not None:
                future._server = server
            if type(fn) is _ChunkFunction:
                chunk, place = args[0], (fn.next_item, fn.is_bounded, fn.cursor)
                job = FutureJob(future, STARMAP, fn.prepared, chunk, None, *place)
                fn.next_item += len(chunk)
            else:
                function = self._preparer.prepare_call(fn, args, kwargs)
                job = FutureJob(future, CALL, function, args, kwargs or None)
            if not supervisor.queue.submit(job):
                self._check_open()
            return future

        def map(self, fn, *iterables, timeout=None, chunksize=1, buffersize=None, **options):
            chunksize, bound = check_chunksize(chunksize), check_buffersize(buffersize)
            calls = zip(*iterables, strict=False)
            chunks = iter(lambda: tuple(islice(calls, chunksize)), ())
            if not self._supervisor.places:
                self._preparer.script.record_start()  # the first chunk starts the workers
            common = [
                one for items in iterables for one in self._preparer.find_common(_sample(items))
            ]
            is_lazy = any(type(items) not in (list, tuple, range, repeat) for items in iterables)
            inputs = None if is_lazy else iterables
            repeated = [] if is_lazy and bound else common
            prepared = self._preparer.prepare_map(fn, inputs, repeated, iterables)
            function = _ChunkFunction(fn, prepared, bound > 0)
            if bound:
                submissions = map(partial(self.submit, function), chunks)
                results = _map_bounded(submissions, bound, timeout, **options)
            else:
                results = futures.Executor.map(self, function, chunks, timeout=timeout, **options)
            return _flatten(results, function.cursor)

        # Programs read these private members of the base class to end workers or show progress.
        @property
        def _processes(self):
            return {process.pid: process for process in self._supervisor.processes.copy()}

        @property
        def _pending_work_items(self):
            return self._supervisor.queue.jobs

        @property
        def _broken(self):
            return self._supervisor.failure or False

        if sys.version_info >= (3, 14):

            def terminate_workers(self):
                self.shutdown(wait=False, cancel_futures=True)
                self._supervisor.break_down("its workers were terminated")

            def kill_workers(self):
                self.shutdown(wait=False, cancel_futures=True)
                self._supervisor.break_down("its workers were killed", "kill")


declare_absent(ProcessPoolExecutor)
