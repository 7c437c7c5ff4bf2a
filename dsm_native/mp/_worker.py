"""The target of a pool's worker processes."""

from __future__ import annotations

import io
import multiprocessing
import sys
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial
from multiprocessing.reduction import ForkingPickler

from dsm_native._base.log_forks import pausing_handlers
from dsm_native._base.threads import importing
from dsm_native._base.workers.worker_defaults import NO_DEFAULTS, Defaults, WorkerState
from dsm_native._native import upstream
from dsm_native._native.mp.call_queue import WorkerEnd
from dsm_native._native.mp.spool import Spool
from dsm_native._native.values.generators import generator_reducers, reduce_global_generator
from dsm_native.mp._descriptors import Descriptor
from dsm_native.mp._errors import PoolErrors
from dsm_native.mp._worker_threads import WorkerThreads

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class Program:
    """Everything that the workers of one pool have in common."""

    def __init__(
        self,
        errors: PoolErrors,
        initializer: Callable[..., object] | None,
        initargs: Iterable[Any],
        max_calls: int | None,
        threads: WorkerThreads,
        **limits: Any,
    ) -> None:
        self.errors, self.max_calls, self.threads = errors, max_calls, threads
        self.initializer, self.initargs = initializer, initargs
        self.retries, self.task_timeout, self.memory_limit = _check_limits(**limits)
        self.defaults, self._description = Defaults(), NO_DEFAULTS
        self._starts = 0

    def __getstate__(self) -> Any:
        state = vars(self) | {"defaults": None}
        function = getattr(self.initializer, "function", self.initializer)
        owner = getattr(function, "__self__", None)  # as of `numpy.random.seed`
        may_refer = "scipy.stats" in sys.modules or reduce_global_generator(owner)
        return _WithGeneratorsByName(state) if may_refer else state  # that costs a copy

    def start_worker(self, process: Any, workers: int) -> None:
        """Start one of that many processes, whose target is `run`. Starts must not overlap."""
        method = getattr(process, "_start_method", None) or multiprocessing.get_start_method()
        self._description = self.defaults.describe(method == "fork", self._starts >= workers)
        self._starts += 1
        with upstream.repairing_locks(), pausing_handlers() if method == "fork" else nullcontext():
            self.threads.start_worker(process, method, workers)
        if method != "fork" or self._starts >= workers:  # the first forks copy no thread
            self.defaults.serve()

    def close(self) -> None:
        """Handle the last log records of the workers, which have exited."""
        self.defaults.close()

    def run(
        self, calls: Descriptor, place: tuple[int, int, int], results: Descriptor, start: int
    ) -> None:
        """Serve calls in this process. `place` holds the counts and the index of `WorkerEnd`."""
        wrap = self._apply_limits if self.task_timeout or self.memory_limit else None
        spool = Spool(results.fileno(), start)
        # A retry needs unchanged arguments, and a fork at the limit could not make them private.
        borrows = not (self.retries or self.memory_limit)
        end = WorkerEnd(calls.fileno(), *place, spool, self.errors, wrap, borrows)
        try:
            self._serve(end)
        except KeyboardInterrupt:
            end.record_interrupt()
            raise

    def _serve(self, end: WorkerEnd) -> None:
        end.watch_signals()
        self.threads.apply()
        state = WorkerState(self._starts)
        state.adopt(self._description)
        if self.initializer is None:
            state.finish_setup()
        else:
            try:
                with state.initializing():
                    self._initialize(state.mark)
            except BaseException as error:
                self.errors.report_initializer(error)
                return
            end.watch_signals()
        end.serve(self.max_calls, partial(_reseed_after_import, state))

    def _initialize(self, prepare: Callable[[], None]) -> None:
        assert self.initializer is not None
        prepare()
        self.initializer(*self.initargs)

    def run_without_inherited_greenlets(self, *args: Any, **kwargs: Any) -> None:
        """Call `run` with a new event loop, so that a waiting call cannot resume the program."""
        if upstream.find_gevent_hub() is not None:
            hubs = sys.modules["gevent.hub"]
            hubs.set_hub(hubs.Hub(default=False))
        self.run(*args, **kwargs)

    def _apply_limits(self, end: WorkerEnd, function: Callable[..., Any]) -> Callable[..., Any]:
        if self.memory_limit:
            from dsm_native._base.workers.memory_limit import Limited, MemoryLimit

            function = Limited(function, MemoryLimit(self.memory_limit, b""))

        def call(*args: Any, **kwargs: Any) -> Any:
            end.start_clock()
            try:
                return function(*args, **kwargs)
            finally:
                end.start_clock()  # pickling the result has its own time

        return call


def _reseed_after_import(state: WorkerState, earlier_count: int) -> None:
    """Undo a seed that a new module may have set. The pool's own imports set none."""
    packages = {name.partition(".")[0] for name in list(sys.modules)[earlier_count:]}
    if packages - sys.stdlib_module_names - {"dsm_native", "cloudpickle"}:
        state.finish_setup()


class _WithGeneratorsByName:
    """Is unpickled as its value, whose distributions draw from the worker's own generator."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __reduce__(self) -> tuple[Any, ...]:
        file, views = io.BytesIO(), sys.modules.get("dsm_native._values.arrays.shared_views")
        pickler: Any = (views and views.create_process_pickler(file)) or ForkingPickler(file)
        pickler.dispatch_table.update(generator_reducers())
        pickler.dump(self._value)
        return ForkingPickler.loads, (file.getvalue(),)


def _check_limits(
    retries: Any, task_timeout: Any, memory_limit: Any
) -> tuple[int, float, int | None]:
    if type(retries) is int and retries in (0, 1) and task_timeout is memory_limit is None:
        return retries, 0.0, None  # the import below takes longer than the start of a pool
    with importing:
        from dsm_native._base.workers.task_settings import check_settings

    valid = check_settings(retries=retries, task_timeout=task_timeout, memory_limit=memory_limit)
    return valid.retries, valid.task_timeout or 0.0, valid.memory_limit
