"""Maps: many calls of one function, which run in batches (batch_format.pxi).

A `Supply` serializes the items, and `MapResults` stores the results by index. This module has the
three ways to wait for them: as a list, as an iterator and as a future. A map holds no reference to
a result that it has yielded.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from dsm_native._native.tasks.worker_channel import (
    ALL,
    MISSING,
    MapResults,
    Outcome,
    Supply,
    Wakeup,
)
from dsm_native._typing import defer_imports
from dsm_native.exceptions import ClosedError, DSMError
from dsm_native.nodes.lifetimes import leave_soon
from dsm_native.shipping.sharing import is_mutable, share_mutable_object
from dsm_native.tasks.outcomes import RemoteTraceback

if TYPE_CHECKING:
    from dsm_native._native.tasks.worker_endpoint import BatchRun
    from dsm_native.tasks.executor import ClusterExecutor
    from dsm_native.tasks.scheduler import Scheduler
else:
    defer_imports(globals(), "ClusterExecutor")

PROGRESS_INTERVAL_S = 0.1  # between progress reports
AHEAD_MIN, AHEAD_MAX = 2, 512  # items per node that are created ahead of the results


class RunningMaps:
    """Publishes the progress of this process's maps for monitoring."""

    def __init__(self, wakeup: Wakeup) -> None:
        self._wakeup = wakeup
        self._running: dict[int, tuple[int, int]] = {}  # finished items and total items

    def report(self, supply: Supply, done: int, items: int) -> None:
        """Record that `done` of at least `items` items have finished."""
        _, known = self._running.get(id(supply.receiver), (0, 0))
        self._running[id(supply.receiver)] = (done, max(items, known))
        self._publish()

    def forget(self, supply: Supply) -> None:
        """Remove a map that has ended."""
        self._running.pop(id(supply.receiver), None)
        self._publish()

    def items_of(self, map_results: MapResults) -> int:
        """Return the number of items that a running map is known to have, or 0."""
        return self._running.get(id(map_results), (0, 0))[1]

    def _publish(self) -> None:
        running = list(self._running.values())
        self._wakeup.report_progress(
            sum(done for done, _ in running), sum(all_ for _, all_ in running)
        )


class Chunked:
    """The task function of a wrapped map. A node calls it once per batch, and not once per item."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function

    def __call__(self, batch: BatchRun) -> None:
        batch.call_each(self.function, batch.items)


def rows_of(iterables: tuple[Iterable[Any], ...]) -> tuple[Iterable[Any], bool]:
    """Return the items of a map over these iterables, and whether each is a tuple of arguments."""
    return (iterables[0], False) if len(iterables) == 1 else (zip(*iterables, strict=False), True)


def start_map(
    executor: ClusterExecutor,
    function: Any,
    items: Iterable[Any],
    star: bool = False,
    chunk: int = 1,
) -> MapResults:
    """Queue all items, and return the object that collects the results by index."""
    counted = executor._task_limit is not None  # a chunk then counts as one task
    wrapped = counted or chunk > 1
    entry = executor._entry(Chunked(function) if wrapped else function, mapped=True)
    whole = counted or (chunk > 1 and is_mutable(function))
    map_results = MapResults(
        executor, executor._max_workers, star=star, wrapped=wrapped, prompt=True, whole=whole
    )
    payloads = executor._payloads
    supply = Supply(entry, map_results, items, payloads, chunk, None, share_mutable_object)
    return submit_all(executor, supply)


def submit_group(
    executor: ClusterExecutor, function: Any, map_results: MapResults, group: Any, count: int
) -> MapResults:
    """Queue `count` items of a wrapped map, which are all within the value `group`."""
    supply = Supply(executor._prepare(function), map_results, (), executor._payloads)
    try:
        executor._scheduler.submit((supply.group(group, count),))
    except BaseException:
        executor._scheduler.abandon(map_results)
        executor._unfinished_maps.discard(map_results)  # the task may not have been queued
        raise
    return map_results


def submit_all(executor: ClusterExecutor, supply: Supply) -> MapResults:
    """Queue all items of the supply, and return the object that collects their results."""
    executor._keep_alive()
    try:
        while supply.more:
            executor._scheduler.submit(supply, executor._lane)
    except BaseException:
        executor._scheduler.abandon(supply.receiver)
        executor._unfinished_maps.discard(supply.receiver)  # setup may have been interrupted
        raise
    return supply.receiver


def results_of(
    executor: ClusterExecutor, map_results: MapResults, end: float | None
) -> Iterator[Any]:
    """Yield the results in order until the deadline `end`, retaining none of them."""
    pop = map_results.pop
    try:
        for _ in range(map_results.created):
            while (entry := pop()) is MISSING:
                remaining = None if end is None else end - time.monotonic()
                if not executor._scheduler.wait_until(map_results.has_next, remaining):
                    raise TimeoutError
            if type(entry) is Outcome:
                yield executor._result_of((entry, entry := None)[0])
            else:
                yield (entry, entry := None)[0]  # the frame must not retain it
    finally:
        if map_results.missing:
            executor._scheduler.abandon(map_results)
        del map_results, pop  # break the cycle through an exception's traceback


def each_of(executor: ClusterExecutor, map_results: MapResults) -> list[Any]:
    """Wait for all results and return them in order, with the exception of each failed item."""
    try:
        executor._scheduler.wait_until(lambda: not map_results.missing, None)
    finally:
        if map_results.missing:
            executor._scheduler.abandon(map_results)
    return map_results.decode_arrived(partial(_result_or_exception, executor))


def _result_or_exception(executor: ClusterExecutor, outcome: Outcome) -> Any:
    try:
        succeeded, value = executor._read_outcome(outcome)
    except Exception as error:  # the result cannot be unpickled
        return error
    if not succeeded and isinstance(value, ClosedError):
        executor._scheduler.check_running()  # the end of the cluster is no outcome of one item
    return value


class MapFuture:
    """The list of results of a map whose items are all queued, with the methods of a future.

    Args:
        executor: The map's executor.
        map_results: The map.
        fails_fast: Whether the future is done at the first failure. Otherwise it waits for all
            items, and has the exception of the first item that failed.
    """

    def __init__(
        self, executor: ClusterExecutor, map_results: MapResults, fails_fast: bool = False
    ) -> None:
        self._executor, self._map, self._fails_fast = executor, map_results, fails_fast
        self._decoding = threading.RLock()

    def done(self) -> bool:
        """Return whether the outcome is known."""
        return not self._map.missing or (self._fails_fast and self._map.failure is not None)

    def cancelled(self) -> bool:
        """Return False. Items that were cancelled have an exception."""
        return False

    def add_done_callback(self, function: Callable[[Any], object]) -> None:
        """Call `function(self)` in the executor's callback thread. A map has only one callback."""
        callbacks = self._executor._callbacks
        callbacks.start()
        self._map.call_when_done(callbacks.calls, partial(function, self), self._fails_fast)

    def _await(self, timeout: float | None) -> None:
        try:
            if not self.done() and not self._executor._scheduler.wait_until(self.done, timeout):
                raise TimeoutError
        except KeyboardInterrupt:
            self._executor._scheduler.abandon(self._map)
            raise

    def result(self) -> list[Any]:
        """Wait for the results and return them, or raise the exception of an item."""
        self._await(None)
        if self._fails_fast and self._map.failure is not None:
            self._executor._result_of(self._map.failure)
        with self._decoding:
            return self._map.decode_arrived(self._executor._result_of)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait for at most `timeout` seconds, and return the exception that `result` raises."""
        self._await(timeout)
        try:
            self.result()
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and self._map.failure is None:
                raise
            return error
        return None

    def _result_bytes(self) -> int:
        """Return an estimate of the encoded size of all results."""
        return max(self._map.result_bytes, 0) * (self._map.created - self._map.first)


_counted_tasks = itertools.count(1)  # of this process, on a node


class Counted:
    """A call after which the node's process is replaced, once it has run `limit` such calls."""

    def __init__(self, function: Callable[..., Any], limit: int) -> None:
        self.function, self._limit = function, limit

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return self.function(*args, **kwargs)
        finally:
            if next(_counted_tasks) >= self._limit:
                leave_soon()


def lazy_supply(
    executor: ClusterExecutor,
    function: Callable[..., Any],
    iterables: tuple[Iterable[Any], ...],
    prompt: bool,
    return_exceptions: bool,
) -> Supply:
    """Return the supply for `Cluster.map`, which reads a bounded distance ahead."""
    items, star = rows_of(iterables)
    nodes, stop_within = executor._max_workers, 0 if return_exceptions else ALL
    map_results = MapResults(executor, nodes, star=star, prompt=prompt, stop_within=stop_within)
    map_results.least, map_results.most = AHEAD_MIN * nodes, AHEAD_MAX * nodes
    entry = executor._entry(function, mapped=True)
    is_item_error = _is_item_error if return_exceptions else None
    return Supply(entry, map_results, items, executor._payloads, 1, is_item_error)


def _is_item_error(error: Exception) -> bool:
    return not isinstance(error, DSMError)


def run_map(
    executor: ClusterExecutor,
    supply: Supply,
    total: int,
    progress: Callable[[int], None] | None = None,
    on_failure: str = "raise",
) -> list[Any]:
    """Run the items of a supply, and return all results in order.

    Args:
        executor: The map's executor.
        supply: The items.
        total: The expected number of items, or 0.
        progress: Called with the number of items that have finished since its last call.
        on_failure: "raise" raises the first failure after the map's tasks have stopped. "finish"
            lets them finish, and raises the exception of the first item that failed. "return" puts
            each exception in the place of its result.
    """
    executor._scheduler.maps.report(supply, 0, total)
    try:
        return _run(executor, supply, progress, on_failure)
    except Exception as error:  # from a task, the iterable or `progress`
        _cancel_and_wait(executor._scheduler, supply.receiver)
        if isinstance(error.__cause__, RemoteTraceback):
            error.__traceback__ = None  # the cause has the remote traceback
        raise
    finally:
        executor._scheduler.maps.forget(supply)
        if supply.receiver.missing:
            executor._scheduler.abandon(supply.receiver)
            executor._unfinished_maps.discard(supply.receiver)  # setup may have been interrupted


def _run(
    executor: ClusterExecutor,
    supply: Supply,
    progress: Callable[[int], None] | None,
    on_failure: str,
) -> list[Any]:
    # Iterating, unpickling and `progress` may run any code, so they happen between the waits.
    scheduler, map_results = executor._scheduler, supply.receiver
    read: Callable[[Outcome], Any] = executor._result_of
    if on_failure == "return":
        read = partial(_result_or_exception, executor)
    raises, decodes, reported, shown_at = on_failure == "raise", True, 0, time.monotonic()

    def has_work() -> bool:
        if not map_results.missing or (supply.more and map_results.needs_items()):
            return True
        if progress is not None and reported < map_results.created - map_results.missing:
            return True
        if raises and map_results.failure is not None:
            return True
        return decodes and map_results.has_encoded()

    while supply.more or map_results.missing or (progress and reported < map_results.created):
        if supply.more and map_results.needs_items():
            scheduler.submit(supply, executor._lane)
            scheduler.pump()
        else:
            scheduler.wait_until(has_work, PROGRESS_INTERVAL_S)
        if raises and map_results.failure is not None:
            break
        finished = map_results.created - map_results.missing
        if progress is not None and reported < finished:
            progress(finished - reported)
            reported = finished
        try:
            if decodes:
                map_results.decode_arrived(read)
        except Exception:
            if on_failure != "finish":
                raise
            decodes = False  # the exception is raised again below
        if time.monotonic() - shown_at >= PROGRESS_INTERVAL_S:
            shown_at = time.monotonic()
            scheduler.maps.report(supply, finished, map_results.created)
    if raises and map_results.failure is not None:
        _cancel_and_wait(scheduler, map_results)
        executor._result_of(map_results.failure)
    return map_results.decode_arrived(read)


def _cancel_and_wait(scheduler: Scheduler, map_results: MapResults) -> None:
    scheduler.abandon(map_results)
    scheduler.wait_until(lambda: not map_results.missing, None)
