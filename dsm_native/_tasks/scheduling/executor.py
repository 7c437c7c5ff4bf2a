"""`concurrent.futures.Executor` on the nodes of a cluster.

Several executors may use the same nodes at once. Each has its own initializer, limits and shutdown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from typing import Any, ParamSpec, TypeVar

from dsm_native._base.workers.map_arguments import check_buffersize, check_chunksize
from dsm_native._base.workers.task_settings import TaskSettings, check_settings
from dsm_native._native.parsing import Count, Duration, deadline_of
from dsm_native._store.attached import reattach_scheduler
from dsm_native._store.regions.region import Region
from dsm_native._stored import stably_named
from dsm_native._tasks.scheduling.broadcasts import Broadcasts, LocalValue
from dsm_native._tasks.scheduling.chunk_input import are_stored, preserve_items
from dsm_native._tasks.scheduling.future import TaskFuture
from dsm_native._tasks.scheduling.maps import buffered_results, results_of, rows_of, start_map
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native._tasks.shipping.global_generators import refuse_bound_generators
from dsm_native._tasks.shipping.pickling import is_importable
from dsm_native.exceptions import UsageError

Params = ParamSpec("Params")
Result = TypeVar("Result")

_AT_EXIT_INDEX = 4  # in a pickle, `at_exit` is among the fields of the settings


class ClusterExecutor(futures.Executor):
    """A `concurrent.futures.Executor` on a cluster's nodes. `Cluster.executor` creates it.

    Large arrays in arguments and results pass through shared memory, and the receiver may change
    them. A task starts at most once, unless the executor has `retries`.
    Any number of threads may use an executor. After unpickling or a fork, it is an independent
    executor of that process with the same settings.
    """

    def __init__(self, submitter: Submitter) -> None:
        self._submitter = submitter
        self._broadcasts = Broadcasts()

    def __reduce__(self) -> tuple[Any, ...]:
        submitter, settings = self._submitter, self._submitter.settings
        fields = *settings[:_AT_EXIT_INDEX], submitter.at_exit, *settings[_AT_EXIT_INDEX:]
        return _reattach_object, (submitter.scheduler.name, *fields)

    @property
    def _max_workers(self) -> int:
        """The number of tasks that run at once. Dask reads this, as on the standard executors."""
        return self._submitter.width

    @property
    def _broken(self) -> BaseException | None:
        """The initializer's error, under the name that programs read on the standard executors."""
        return self._submitter.broken

    # ---- submitting ----------------------------------------------------------------------------

    def submit(
        self, fn: Callable[Params, Result], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> TaskFuture[Result]:
        """Schedule `fn(*args, **kwargs)` on a node, without blocking.

        A future that is a direct argument is replaced by its result. The task uses no worker until
        then. If that future fails or is cancelled, so does the task.

        Args:
            fn: The function.
            *args: Its positional arguments.
            **kwargs: Its keyword arguments.

        Returns:
            The task's future.

        Raises:
            RuntimeError: If `shutdown` was called.
            InitializerError: If the initializer has failed.
            ClosedError: If the cluster is closed.
            Exception: Any error from pickling the function or its arguments.
        """
        return self._submitter.submit(fn, args, kwargs)

    def broadcast(self, value: Any) -> Any:
        """Store a value once for many calls, as `HostsExecutor.broadcast` does on each host.

        A call that contains the handle, at any depth, gets the value in its place. Its arrays are
        read-only views of one shared copy. Each node unpickles the other parts once.

        Args:
            value: Any picklable object. Later changes to it do not reach the calls.

        Returns:
            An opaque handle. The value is freed with the handle or at `shutdown`, once the
            submitted calls that use it have finished.

        Raises:
            RuntimeError: If `shutdown` was called.
        """
        self._submitter.check()
        return self._broadcasts.add(LocalValue(value))

    # ---- maps ----------------------------------------------------------------------------------

    def map(
        self,
        fn: Callable[..., Result],
        *iterables: Iterable[Any],
        timeout: Duration | None = None,
        chunksize: Count = 1,
        buffersize: Count | None = None,
    ) -> Iterator[Result]:
        """Return an iterator over the results of `fn` for the items, in order.

        Each task gets its arguments as they were at submission. If the iterator ends early, by an
        error, a timeout, Ctrl-C or garbage collection, its tasks end too. Running ones get a
        KeyboardInterrupt.

        Args:
            fn: The function.
            iterables: One iterable per parameter of `fn`.
            timeout: Seconds from this call until the iterator raises TimeoutError.
            chunksize: The most items that are pickled together, and so may share objects. Small
                items are bundled in any case. With `buffersize`, an iterator has no chunks,
                so it is refused if `fn` has state.
            buffersize: The most tasks that are submitted before their results are taken. They are
                also limited to about 32 MiB. By default, the iterables are consumed at once.

        Returns:
            An iterator that yields each result, or raises the task's exception.

        Raises:
            ValueError: If `chunksize` or `buffersize` is less than 1.
        """
        size, bound = check_chunksize(chunksize), check_buffersize(buffersize)
        submitter, end = self._submitter, deadline_of(timeout)
        refuse_bound_generators(fn, iterables, is_importable)
        if bound:
            results = buffered_results(submitter, fn, iterables, end, bound, size)
            next(results)  # submits the first items
            return results
        submitter.check()
        items, star = rows_of(iterables)
        if size > 1 and not are_stored(iterables):
            items = preserve_items(items, size)
        payloads = submitter.payloads.for_items(*iterables)
        map_results = start_map(submitter, fn, items, star, size, payloads)
        return results_of(submitter, map_results, end)

    # ---- shutdown --------------------------------------------------------------------------------

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more tasks. The nodes keep running.

        Args:
            wait: Whether to wait until the remaining tasks have finished.
            cancel_futures: Whether to cancel the tasks that have not started.
        """
        self._submitter.shutdown(wait, cancel_futures=cancel_futures)
        self._broadcasts.release()

    def __exit__(self, _kind: object = None, error: object = None, _trace: object = None) -> None:
        """Call `shutdown`. After Ctrl-C in the block, cancel the executor's tasks first."""
        if isinstance(error, KeyboardInterrupt):
            self._submitter.cancel_work()
        self.shutdown()

    # ---- placement -------------------------------------------------------------------------------

    def at(
        self, *, node: Count | None = None, near: Any = None, region: Region | None = None
    ) -> Placed:
        """Return an object whose `submit` runs calls on one node.

        Args:
            node: The id of the node.
            near: A key. The node that holds its primary replica is used.
            region: The region of that key.

        Returns:
            An object with a `submit` method.

        Raises:
            UsageError: If the node is not running, both `node` and `near` are given, `near` is
                given without `region`, or `max_workers` is less than the number of nodes.
        """
        submitter = self._submitter
        selected = submitter.scheduler.place(node, near, region)
        if submitter.lane is not None and selected >= 0 and submitter.width < submitter.node_count:
            raise UsageError(
                f"cannot place tasks with at(): they could exceed max_workers="
                f"{submitter.settings.max_workers}; use an executor without max_workers for them"
            )
        return Placed(self, selected)


def submitter_of(executor: ClusterExecutor) -> Submitter:
    """Return the submitter that an executor wraps."""
    return executor._submitter


@stably_named
def _reattach_object(cluster: str, *fields: Any) -> ClusterExecutor:
    values = list(fields)  # earlier releases have fewer
    at_exit = values.pop(_AT_EXIT_INDEX) if len(values) > _AT_EXIT_INDEX else True
    settings = check_settings(**dict(zip(TaskSettings._fields, values, strict=False)))
    return ClusterExecutor(Submitter(reattach_scheduler(cluster), settings, at_exit))


class Placed:
    """Submits an executor's calls to one node. `ClusterExecutor.at` creates it."""

    def __init__(self, executor: ClusterExecutor, node: int) -> None:
        self._executor = executor
        self.node = node

    def submit(
        self, fn: Callable[Params, Result], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> TaskFuture[Result]:
        """Schedule `fn(*args, **kwargs)` on the selected node, without blocking.

        Args:
            fn: The function.
            *args: Its positional arguments.
            **kwargs: Its keyword arguments.

        Returns:
            The task's future.
        """
        return self._executor._submitter.submit(fn, args, kwargs, self.node)
