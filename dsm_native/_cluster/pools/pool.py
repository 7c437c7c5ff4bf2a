"""The methods of `multiprocessing.Pool` on the nodes of a cluster."""

from __future__ import annotations

import multiprocessing  # noqa: F401 - first, or its submodule can deadlock with another thread
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from pickle import PicklingError
from typing import Any, TypeVar, cast

from dsm_native._base.progress import open_progress
from dsm_native._base.validation import check_name
from dsm_native._base.workers.map_arguments import COUNT_MAX
from dsm_native._base.workers.task_settings import check_settings
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.pools.base import BasePool, Call, Callbacks, Items, Progress
from dsm_native._cluster.pools.results import AsyncResult, ResultIterator, count_known
from dsm_native._native.parsing import Count, Duration, parse_count
from dsm_native._native.tasks.worker_channel import MapResults, Supply
from dsm_native._native.weak_set import WeakSet
from dsm_native._store.attached import reattach
from dsm_native._stored import stably_named
from dsm_native._tasks.scheduling.executor import ClusterExecutor, submitter_of
from dsm_native._tasks.scheduling.maps import (
    AHEAD_MAX,
    AHEAD_MIN,
    Chunked,
    MapFuture,
    choose_chunk_test,
    run_map,
    submit_all,
)
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native._tasks.shipping.functions import has_state
from dsm_native._tasks.shipping.sharing import is_mutable
from dsm_native.exceptions import DSMError, UsageError

CHUNKS_PER_WORKER = 4  # the default chunking of `multiprocessing`

Result = TypeVar("Result", AsyncResult, ResultIterator)


class Pool(BasePool[ResultIterator]):
    """Runs calls on the nodes of a cluster. It has the methods of `multiprocessing.Pool`.

    A call gets its function with the globals that it uses, as they were at submission, as with
    `Cluster.executor`. A script usually needs `dsm_native.mp.Pool` instead. The program's exit does
    not wait for outstanding calls.

    Args:
        processes: The most calls that run at once. Defaults to the number of nodes.
        initializer: Runs once in each node, before its first call.
        initargs: The arguments of `initializer`.
        maxtasksperchild: The number of tasks after which a node's process is replaced.
        cluster: A cluster, or its name, whose nodes are the workers. It is required.
        retries: How often a call runs again after its worker was killed.
        task_timeout: Seconds after which the worker of one call or item is killed and replaced.
            After its last attempt, the call raises `TaskTimeoutError`.
        memory_limit: The private memory that the calls may allocate in one worker, in bytes or as a
            string such as "2G". A call that exceeds the limit gets `MemoryError`.

    Raises:
        UsageError: If `cluster` is missing.
        ValueError: If `processes` or `maxtasksperchild` is less than 1.
        TypeError: If `initializer` is not callable.
    """

    def __init__(
        self,
        processes: Count | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: Count | None = None,
        *,
        cluster: Cluster | str | None = None,
        retries: Count = 0,
        task_timeout: Duration | None = None,
        memory_limit: Count | str | None = None,
    ) -> None:
        processes = None if processes is None else parse_count("processes", processes)
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        settings = check_settings(
            retries=retries,
            task_timeout=task_timeout,
            initializer=initializer,
            initargs=() if initializer is None else initargs,
            max_tasks_per_child=maxtasksperchild,
            memory_limit=memory_limit,
            task_limit_name="maxtasksperchild",
        )
        if isinstance(cluster, str):
            cluster = cast(Cluster, reattach(check_name(cluster)))
        if not isinstance(cluster, Cluster):
            raise UsageError(
                "cannot create a dsm.Pool without a cluster: in a script, use dsm_native.mp.Pool; "
                "in a notebook, pass cluster=dsm.Cluster()"
            )
        if processes is not None and processes < cluster.node_count:
            settings = settings._replace(max_workers=processes)
        self._open(Submitter(cluster._get_scheduler(), settings), processes or cluster.node_count)
        self._cluster = cluster  # an unreferenced one would stop

    def _open(self, submitter: Submitter, processes: int) -> None:
        self._submitter, self._processes = submitter, processes
        self._results: WeakSet[Any] = WeakSet()

    def _track(self, result: Result) -> Result:
        self._results.add(result)
        return result

    def _supply(
        self, func: Call, items: Iterable[Any], chunk: int, raises: bool = False, **options: Any
    ) -> Supply:
        """Return the supply of a map. `func` and its globals are pickled once.

        A chunk is a task of `multiprocessing`. It has its own copy of a callable with state, and it
        counts once for `maxtasksperchild`. It is split only if the program cannot tell.
        """
        submitter = self._submitter
        function = submitter.prepare(Chunked(func))
        whole = submitter.settings.max_tasks_per_child is not None or (
            chunk > 1 and is_mutable(func)
        )
        sliced = not has_state(func)
        results = MapResults(
            submitter, self._processes, wrapped=True, sliced=sliced, whole=whole, **options
        )
        is_item_error = None if raises else _is_pickling_error
        payloads = submitter.payloads
        if not options.get("prompt"):  # the program runs while an iterator's input is read
            payloads = payloads.for_items(items)
        return Supply(
            function,
            results,
            items,
            payloads,
            chunk,
            is_item_error,
            choose_chunk_test(whole, chunk),
        )

    def _apply(self, func: Call, args: Any, kwds: Any, callbacks: Callbacks) -> AsyncResult:
        future: Future[Any]
        try:
            future = self._submitter.submit(func, tuple(args), dict(**kwds))
        except Exception as error:
            if not _is_pickling_error(error):
                raise
            future = Future()
            future.set_exception(error)
        return self._track(AsyncResult(future, *callbacks))

    def _choose_size(self, items: Items) -> int:
        return min(-(-len(items) // (self._processes * CHUNKS_PER_WORKER)) or 1, COUNT_MAX)

    def _map(
        self, func: Call, items: Items, size: int, star: bool, progress: Progress, returns: bool
    ) -> list[Any]:
        size = size or self._choose_size(items)
        options = {"star": star, "stop_within": 0 if returns else size, "prompt": bool(progress)}
        supply = self._supply(func, items, size, not returns, **options)
        supply.receiver.least = AHEAD_MIN * self._processes
        supply.receiver.most = AHEAD_MAX * self._processes
        with open_progress(progress, len(items)) as advance:
            on_failure = "return" if returns else "finish"
            return run_map(self._submitter, supply, len(items), advance, on_failure)

    def _map_async(
        self, func: Call, items: Items, size: int, star: bool, callbacks: Callbacks
    ) -> AsyncResult:
        size = size or self._choose_size(items)
        supply = self._supply(func, items, size, star=star, stop_within=size)
        future = MapFuture(self._submitter, submit_all(self._submitter, supply))
        return self._track(AsyncResult(future, *callbacks))

    def _imap(
        self, func: Call, items: Any, size: int, bound: int,
        is_ordered: bool, progress: Progress, returns: bool,
    ) -> ResultIterator:  # fmt: skip
        supply = self._supply(func, items, size, prompt=True, ordered=is_ordered)
        supply.receiver.least = AHEAD_MIN * self._processes * size
        reporting = open_progress(progress, count_known(items))
        return self._track(ResultIterator(self._submitter, supply, size, bound, reporting, returns))

    def _await_calls(self) -> None:
        for result in list(self._results):
            result.read_done()
        self._submitter.shutdown()

    def _cancel_calls(self) -> None:
        for result in list(self._results):
            if isinstance(result, ResultIterator):
                result.stop()
        self._submitter.abandon()
        self._submitter.shutdown(wait=False)

    def __reduce__(self) -> tuple[Any, ...]:
        return _same_pool, (ClusterExecutor(self._submitter), self._processes)


@stably_named
def _same_pool(executor: ClusterExecutor, processes: int, _limit: int | None = None) -> Pool:
    """Unpickle a pool. It submits to the same nodes."""
    pool = Pool.__new__(Pool)
    pool._open(submitter_of(executor), processes)
    return pool


def _is_pickling_error(error: Exception) -> bool:
    """As in `multiprocessing`, arguments that cannot be pickled fail their result."""
    kinds = TypeError, AttributeError, ValueError, NotImplementedError, PicklingError
    return isinstance(error, kinds) and not isinstance(error, DSMError)
